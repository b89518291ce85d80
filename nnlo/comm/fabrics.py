"""Finds the RDMA network adapters of this host."""

from __future__ import annotations

from pathlib import Path

DEVICE_CLASSES = Path("/sys/class")


def find_fabrics() -> list[str]:
    """The kinds of the adapters, sorted: "EFA", "InfiniBand or RoCE" and "Slingshot"."""
    fabrics = {"Slingshot" for _ in DEVICE_CLASSES.glob("cxi/*")}
    for adapter in DEVICE_CLASSES.glob("infiniband/*"):
        driver = (adapter / "device" / "driver").resolve().name
        fabrics.add("EFA" if driver == "efa" else "InfiniBand or RoCE")
    return sorted(fabrics)
