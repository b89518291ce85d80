"""The event loops: what each rank does, written once for every transport.

Some jobs differ from the plain exchange with a parameter server:

- Shared memory, if all ranks are on one host and no option needs messages. The worker takes a lock and steps the centre
  weights itself. It appends to a journal (`roles/shared_store.py`), from which the master counts the step.
  The optimizer's state is shared too. With the user's own optimizer class or step hooks, workers send their gradients
  to the master instead.
- Several servers. A `ShardedChannel` cuts the update into slices, and joins those of the reply. Rank 0's `LeadStore`
  orders the other servers to repeat each of its steps and replies.
- Gossip. A `NeighbourTraffic` brings the neighbours' vectors, which the algorithm mixes. Statistics and decisions
  travel beside the rounds (`roles/peers/node_mail.py`).

With `--n-masters`, some ranks are an `Aggregator`. With `--n-processes`, a worker's further ranks are each a
`TeamMember`. With `--master-trains`, given or by default, the coordinator is a second coroutine in the
first worker's process (`comm/mpi/hosting.py`). In a collective on CPUs, the two hold the weights once
(`roles/common_weights.py`). A group with such a coordinator is a plain `Transport`; every other group is a
`CollectiveTransport`, which also has collectives on tensors.
"""
