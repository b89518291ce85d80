"""Several parameter servers (--n-servers), each with a slice of the centre weights and of the optimizer's state.

A worker sends each server its slice of an update, and gets a slice of the reply from each. Rank 0 is the usual master,
of the first slice. Whatever it does with its store, it also orders the other servers to do with theirs, without waiting
for them. So it alone decides which updates make up a step, at which rate, and when a worker gets its reply.
"""
