# nnlo with MPICH in a container. From the checkout:
#   docker build -f examples/container/Dockerfile -t nnlo .
#   docker run --rm nnlo mpirun -np 3 TrainingDriver --model mnist
# This file is untested.

# any Debian with Python >= 3.11
FROM python:3.11-slim
RUN apt-get update && apt-get install --yes --no-install-recommends make && rm -rf /var/lib/apt/lists/*
WORKDIR /nnlo
COPY . .
ENV PATH=/nnlo/.venv/bin:$PATH
# installs nnlo, PyTorch and MPICH into /nnlo/.venv, and trains with one rank and with three
RUN make demo
