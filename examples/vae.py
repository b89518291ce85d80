"""A variational autoencoder of handwritten digits, with a step of its own: mpirun -np 3 python vae.py"""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset

import nnlo


class VAE(nn.Module):
    def __init__(self, latent=8):
        super().__init__()
        self.encoder = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 2 * latent))
        self.decoder = nn.Sequential(nn.Linear(latent, 128), nn.ReLU(), nn.Linear(128, 64))

    def forward(self, images):
        mean, log_variance = self.encoder(images).chunk(2, dim=1)
        code = mean + torch.randn_like(mean) * (log_variance / 2).exp()
        return self.decoder(code), mean, log_variance


def step(model, batch):
    (images,) = batch
    logits, mean, log_variance = model(images)
    error = nn.functional.binary_cross_entropy_with_logits(logits, images, reduction="none").sum(1).mean()
    kl = (mean**2 + log_variance.exp() - 1 - log_variance).sum(1).mean() / 2
    return {"loss": error + kl, "kl": kl}


images = (torch.tensor(load_digits().data) > 7).float()
train_set = TensorDataset(images[:1500])
val_set = TensorDataset(images[1500:])
history = nnlo.fit(
    VAE(),
    train_set,
    val_set,
    step=step,
    optimizer=torch.optim.Adam,
    lr=0.002,
    batch=50,
    epochs=20,
    share_validation=True,
)

first, *_, last = history["epochs"]
print(f"validation loss from {first['val_loss']:.2f} to {last['val_loss']:.2f} with a KL term of {last['val_kl']:.2f}")
