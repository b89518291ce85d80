"""A custom loop together with torch.distributed: its process group, FSDP2 and DDP."""
