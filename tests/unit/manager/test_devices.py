"""Who gets which GPU, and what is refused; nobody has one here."""

from __future__ import annotations

from typing import Any

import pytest

from nnlo.errors import OptionsError
from nnlo.manager.devices import VisibleDevices, choose_devices, describe_devices
from nnlo.training.config.devices import DeviceArguments


def see(*gpus: int, host: str = "a", visible: str = "") -> list[VisibleDevices]:
    return [VisibleDevices(host, visible, count) for count in gpus]


def numbers(devices: list[str]) -> str:
    """The GPU of each rank, - for none."""
    return "".join("-" if device == "cpu" else device.removeprefix("cuda:") for device in devices)


@pytest.mark.parametrize(
    ("wanted", "sights", "users", "found"),
    [
        ({}, see(0, 0, 0), [1, 2], "---"),
        ({}, see(2, 2, 2, 2), [1, 2, 3], "-010"),  # rank 0 computes little: the first GPU is not kept for it
        ({"device": "cuda"}, see(4, 4, 4), [1, 2], "-01"),
        ({"device": "cpu"}, see(4, 4, 4), [1, 2], "---"),
        ({"device": "cuda:1"}, see(2, 2, 2), [1, 2], "-11"),
        ({"max_gpus": 2}, see(4, 4, 4, 4), [1, 2, 3], "-010"),
        ({"master_gpu": True}, see(4, 4, 4), [1, 2, 0], "201"),  # rank 0 comes last
        ({}, see(2, 2) + see(2, 2, host="b"), [1, 2, 3], "-001"),  # each host anew
        ({}, see(0) + see(2, 2, host="b"), [1, 2], "-01"),  # a master needs none
        ({}, [*see(1, 1), *see(1, visible="1"), *see(1, visible="2")], [1, 2, 3], "-000"),  # the launcher dealt them
    ],
)
def test_ranks_take_gpus_in_turn(
    wanted: dict[str, Any], sights: list[VisibleDevices], users: list[int], found: str
) -> None:
    assert numbers(choose_devices(DeviceArguments(**wanted), sights, users)) == found


@pytest.mark.parametrize(
    ("wanted", "sights", "said"),
    [
        ({"device": "cuda"}, see(0, 0), "--device cuda: rank 1 on a sees no GPU: start the job where there are GPUs"),
        ({"max_gpus": 8}, see(4, 4), "--max-gpus 8: 4 GPUs are visible on a: give at most 4"),
        ({"max_gpus": 1}, see(0, 0), "--max-gpus 1: rank 1 on a sees no GPU"),
        ({"device": "cuda:2"}, see(2, 2), "--device cuda:2: 2 GPUs are visible on a: give cuda:0 to cuda:1"),
        ({"device": "cuda:1"}, see(1, 1), "--device cuda:1: 1 GPU is visible on a: give cuda:0"),
        ({}, see(1, 1) + see(0, host="b"), "--device auto: rank 2 on b sees no GPU, and rank 1 does: ask the launcher"),
    ],
)
def test_what_does_not_fit_is_refused(wanted: dict[str, Any], sights: list[VisibleDevices], said: str) -> None:
    with pytest.raises(OptionsError) as refused:
        choose_devices(DeviceArguments(**wanted), sights, range(1, len(sights)))
    assert str(refused.value).startswith(said)


@pytest.mark.parametrize("gpus", [1, 8])
def test_the_advice_names_the_wrapper_if_the_master_has_taken_the_last_workers_gpu(gpus: int) -> None:
    sights = [VisibleDevices("a", str(rank), int(rank < gpus)) for rank in range(gpus + 1)]
    advice = f"rank {gpus} on a sees no GPU.*: let every rank on a see its GPUs, without a wrapper"
    with pytest.raises(OptionsError, match=advice):
        choose_devices(DeviceArguments(device="cuda"), sights, range(1, gpus + 1), validators=[0])


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"device": "gpu"}, "--device: unknown value 'gpu': choose one of auto, cpu, cuda, cuda:N"),
        ({"device": "cuda:"}, "--device: unknown value 'cuda:'"),
        ({"device": "cpu", "max_gpus": 2}, "--max-gpus has no effect with --device cpu"),
        ({"device": "cpu", "master_gpu": True}, "--master-gpu has no effect with --device cpu"),
        ({"device": "cuda:0", "max_gpus": 2}, "--max-gpus has no effect with --device cuda:0"),
        ({"max_gpus": -2}, "--max-gpus must be at least -1, not -2"),
        ({"max_gpus": 0, "device": "cuda"}, "--max-gpus 0 leaves no GPU"),
    ],
)
def test_options_are_checked(given: dict[str, Any], said: str) -> None:
    with pytest.raises(OptionsError) as refused:
        DeviceArguments(**given)
    assert str(refused.value).startswith(said)


def test_any_type_of_device_is_dealt_and_another_type_is_refused() -> None:
    sights = [VisibleDevices("a", "", 2, "xpu")] * 3
    assert choose_devices(DeviceArguments(), sights, [1, 2]) == ["cpu", "xpu:0", "xpu:1"]
    with pytest.raises(OptionsError, match="--device cuda: the GPUs of a are of type xpu: give xpu or auto"):
        choose_devices(DeviceArguments(device="cuda"), sights, [1, 2])


def test_rank_0_validates_on_a_gpu_if_it_sees_one() -> None:
    assert numbers(choose_devices(DeviceArguments(), see(4, 4, 4), [1, 2], [0])) == "201"
    assert numbers(choose_devices(DeviceArguments(device="cuda"), see(0, 1, 1), [1, 2], [0])) == "-00"
    assert numbers(choose_devices(DeviceArguments(device="cuda:1"), see(1, 2, 2), [1, 2], [0])) == "-11"
    with pytest.raises(OptionsError, match="--master-gpu: rank 0 on a sees no GPU"):
        choose_devices(DeviceArguments(master_gpu=True), see(0, 1, 1), [1, 2], [0])


def test_the_assignment_is_described_by_host() -> None:
    sights = see(2, 2) + see(2, 2, host="b")
    assert (
        describe_devices(sights, ["cpu", "cuda:0", "cuda:0", "cuda:1"])
        == "a: rank 1 cuda:0; b: rank 2 cuda:0, rank 3 cuda:1"
    )
    assert describe_devices(sights, ["cpu"] * 4) == ""
