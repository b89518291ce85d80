"""The tags of the channels between ranks. Both ends of a channel open it with the same tag."""

#: The position of the master, or of the coordinator of peers, in its group.
MASTER = 0

#: Updates and replies, between a worker or an aggregator and its master.
EXCHANGE = 1
#: Statistics of rounds and full reports of the weights, from the first peer to rank 0.
REPORTS = 2
#: Messages of any length, such as a worker's state for a checkpoint.
BLOBS = 3
#: Requests for a full report, from rank 0 to the first peer.
FULL_REPORT_REQUESTS = 4
#: The weights of each node of a graph, to rank 0.
NODE_WEIGHTS = 5
#: The optimizer's settings and the frozen parameters, from rank 0 to a worker.
CONTROL = 6
#: After the training, what has changed in the model but was never synchronised, from a worker to rank 0.
LOCAL_STATE = 7
#: Messages by which rank 0 times its link, before the training.
LINK_PROBES = 8
#: Requests for the settings of the next step, from the first peer to rank 0.
STEP_SETTINGS = 9
#: Between a node of a graph and rank 0, beside the rounds: reports one way, orders the other.
NODE_MAIL = 20
#: Updates, between neighbours on a graph.
NEIGHBOURS = 21
#: The estimates that neighbours keep of each other, when their graph changes.
ESTIMATES = 22
#: Pieces of a validation from rank 0 to a worker, and their scores back.
VALIDATION = 40
#: The weights for these pieces.
VALIDATION_WEIGHTS = 41
#: In a pass that all ranks share, requests from rank 0 to another rank, and scores back.
EVALUATION = 42
#: The first worker's offer of its extra state and new buffers, and rank 0's requests for them.
STATE_REQUESTS = 43
#: That state, to rank 0.
WORKER_STATE = 44
#: The first peer's optimizer state, to rank 0 for its callbacks.
OPTIMIZER_STATE = 45
#: A sync point, from rank 0 to the workers of a custom loop.
SYNC_POINTS = 50
#: What their scripts report there, and what rank 0 answers.
SCRIPT_REPORTS = 51
#: With --log-every, the names of what they log.
LOGGED_NAMES = 52
#: Their requests for batches, in asynchronous modes.
BATCH_CLAIMS = 53
#: What the first worker's script does before the training, for the scripts of the servers.
SCRIPT_CALLS = 54
#: The step at which the first worker's script waits for the others.
WAITING_STEP = 55
#: That a worker has waited for long within a step, to the first worker.
LONG_WAITS = 56
#: That a worker is getting on with a long step, or its script with a validation between two steps, to rank 0.
HEARTBEATS = 57
#: Added to the tag of a channel to a coordinator that runs in the first worker's process.
COORDINATOR_OFFSET = 1 << 10
#: The messages of the fault-tolerant all-gather; channels use lower tags.
GATHERED = 1 << 14
#: The segments of collectives: this tag and the next ones are for the pieces that are open at a time.
FIRST_PIECE = GATHERED + 1
