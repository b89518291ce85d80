"""A pass that runs out of device memory, and cannot be repeated in smaller batches, names the fix."""

import pytest
import torch

import nnlo

X = torch.zeros(40, 2)
Y = torch.arange(40) % 2


class Small(torch.nn.Linear):
    def forward(self, x):
        if not self.training and len(x) > 10:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return super().forward(x)


@pytest.mark.parametrize("options", [{"batch": 20}, {"batch": 5, "val_batch": 20, "split_batches": True}])
def test_a_validation_names_val_batch(options):
    with pytest.raises(torch.OutOfMemoryError, match=r"give a smaller `val_batch`; `micro_batch` .*CUDA out of memory"):
        nnlo.fit(Small(2, 2), (X, Y), (X, Y), epochs=1, **options)


def test_ready_made_batches_are_named_too():
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(X, Y), batch_sampler=[[0, 1], range(2, 40)])
    with pytest.raises(torch.OutOfMemoryError, match="or smaller batches if your data make their own"):
        nnlo.evaluate(Small(2, 2), loader)
