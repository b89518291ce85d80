"""The lock that keeps all threads but one out of HDF5, which is not thread-safe.

It is h5py's own lock, since the user's calls of h5py take no other. h5py holds it by itself in all calls that nnlo
makes, except in `read_direct_chunk` before h5py 3.16.

A fork waits for the lock. Otherwise, the child could inherit HDF5 in the middle of a call, and a lock that no thread
will release. h5py does the same from 3.14 on, which does no harm, since a thread may take the lock twice.
"""

from __future__ import annotations

import os

from h5py._objects import phil

HDF5_LOCK = phil

os.register_at_fork(before=HDF5_LOCK.acquire, after_in_parent=HDF5_LOCK.release, after_in_child=HDF5_LOCK.release)
