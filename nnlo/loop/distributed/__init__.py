"""Support for torch.distributed in a custom loop: the default process group, FSDP2 and DDP."""
