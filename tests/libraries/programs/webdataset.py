"""Shuffled tar shards, through WebLoader."""

import webdataset as wds

from tests.libraries.harness import (
    BATCH,
    GROUP,
    fit,
    make_classifier,
    make_samples,
    measure,
    show_refusal,
    show_same_with_group,
    write_once,
)

SHARDS = "shard-{0..3}.tar"


def write():
    with wds.ShardWriter("shard-%d.tar", maxcount=16, verbose=0) as shards:
        for index, (x, y) in enumerate(zip(*make_samples(), strict=True)):
            shards.write({"__key__": f"{index:02}", "npy": x.numpy(), "cls": int(y)})


def train_on(samples, **options):
    loader = wds.WebLoader(samples.decode().to_tuple("npy", "cls"), batch_size=BATCH)
    return fit(make_classifier(), loader, **options)


def train(**options):
    return train_on(wds.WebDataset(SHARDS, shardshuffle=4, seed=0, nodesplitter=None).shuffle(20, seed=0), **options)


def train_with_default_splitter(**options):
    return train_on(wds.WebDataset(SHARDS, shardshuffle=False), **options, **GROUP)


def train_with_split_by_node(**options):
    return train_on(wds.WebDataset(SHARDS, shardshuffle=False, nodesplitter=wds.split_by_node), **options, **GROUP)


def train_without_seeds(**options):
    return train_on(wds.WebDataset(SHARDS, shardshuffle=4).shuffle(20), **options)


def train_with_detshuffle(**options):
    return train_on(wds.WebDataset(SHARDS, shardshuffle=4, seed=0, detshuffle=True), **options)


write_once(write)
measure("webdataset, WebLoader", train)
show_same_with_group(train)
show_refusal(train_with_default_splitter, "nodesplitter=None")
show_refusal(train_with_split_by_node, "nodesplitter=None")
show_refusal(train_without_seeds, "other batches on each worker")
measure("webdataset with detshuffle", train_with_detshuffle)
