"""Which sums go round the ring, and how long a bucket is."""

import pytest

from nnlo.comm.sum_sizes import choose_bucket_bytes, suits_ring

KIB = 1 << 10
MIB = 1 << 20


@pytest.mark.parametrize(
    ("hosts", "least"), [(2, 32 * KIB), (3, 48 * KIB), (4, 256 * KIB), (8, MIB), (16, 2816 * KIB), (64, 14592 * KIB)]
)
def test_the_ring_takes_longer_sums_on_more_hosts(hosts, least):
    assert suits_ring(least, hosts) and not suits_ring(least - 1, hosts)


def test_default_buckets_go_round_the_ring_up_to_137_hosts():
    assert [hosts for hosts in range(1, 1000) if suits_ring(choose_bucket_bytes(hosts), hosts)] == list(range(2, 138))


def test_a_bucket_has_a_segment_for_each_host():
    assert [choose_bucket_bytes(hosts) // MIB for hosts in (2, 3, 16, 32, 64)] == [2, 3, 16, 32, 32]
