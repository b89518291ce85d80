"""Which sums go round the ring or straight to all ranks, and how long a bucket is."""

import pytest

from nnlo.comm.sum_sizes import choose_bucket_bytes, suits_direct, suits_ring

KIB = 1 << 10
MIB = 1 << 20


@pytest.mark.parametrize(
    ("hosts", "least"), [(2, 32 * KIB), (3, 48 * KIB), (4, 128 * KIB), (8, 512 * KIB), (64, 7296 * KIB)]
)
def test_the_ring_takes_longer_sums_on_more_hosts(hosts, least):
    assert suits_ring(least, hosts) and not suits_ring(least - 1, hosts)


def test_only_short_vectors_of_few_ranks_go_direct():
    assert [ranks for ranks in range(1, 100) if suits_direct(8, ranks)] == [3, 4, 5, 6, 7, 8]
    assert suits_direct(32 * KIB, 4) and not suits_direct(32 * KIB + 1, 4)


@pytest.mark.parametrize("gradient", [MIB, 24 * MIB, 4000 * MIB])
def test_default_buckets_go_round_the_ring_also_as_16_bits(gradient):
    on_ring = [hosts for hosts in range(1, 200) if suits_ring(choose_bucket_bytes(hosts, gradient) // 2, hosts)]
    assert on_ring == list(range(2, 65))


def test_a_bucket_has_a_segment_for_each_host():
    assert [choose_bucket_bytes(hosts) // MIB for hosts in (2, 3, 16, 32, 64)] == [2, 3, 16, 32, 32]


def test_a_short_gradient_leaves_in_four_buckets():
    assert choose_bucket_bytes(16, 24 * MIB) == 6 * MIB
