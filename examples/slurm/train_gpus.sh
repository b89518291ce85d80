#!/bin/bash
# Train on all GPUs of several nodes, with one rank for each GPU and NCCL between them. From the checkout:
#   sbatch --nodes=2 examples/slurm/train_gpus.sh --model cifar10 --epochs 20
#SBATCH --job-name=nnlo
#SBATCH --nodes=2              # or give that to sbatch
#SBATCH --ntasks-per-node=4    # as many ranks as a node has GPUs
#SBATCH --gpus-per-node=4      # not --gpus-per-task: NCCL fails if a rank cannot see the other GPUs of its node
#SBATCH --cpus-per-task=8      # cores for each rank, and for its loader processes
#SBATCH --time=01:00:00        # no longer than this
#SBATCH --signal=USR1@90       # save a checkpoint 90 s before that; the log says how to resume
#SBATCH --open-mode=append     # a job that Slurm queues again keeps its log
#SBATCH --output=%x-%j.log     # %x is the job's name, %j its number
set -eu
VENV=${VENV:-.venv}            # where nnlo is installed
OUTPUT=${OUTPUT:-results}      # what the run leaves, on a disk that all nodes see
PMI=${PMI:-}                   # one of `srun --mpi=list`; if empty, `nnlo pmi` names the one that fits your MPI

source "$VENV/bin/activate"    # load the site's MPI, CUDA and Python modules before it

# Rank 0 trains too, unless the mode makes it a parameter server. One GPU is then idle; train_servers.sh uses all.
flags=(--master-trains)
if [[ " $* " =~ \ --mode[\ =](downpour|sgd|easgd|gem|dana)\  ]]; then
    flags=()
elif [[ " $* " =~ \ --mode[\ =](sign|vote)\  && ! " $* " =~ \ --(exchange[\ =]collective|config) ]]; then
    flags=()                   # a server counts the votes, unless --exchange or a file of options says otherwise
fi

# For a script with nnlo.init(), put `python train.py "$@"` in the place of the last line.
# Without --kill-on-bad-exit, the other ranks would wait until the time limit for a rank that was killed.
exec srun --mpi="${PMI:-$(nnlo pmi)}" --kill-on-bad-exit --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}" \
    TrainingDriver --device cuda "${flags[@]}" --trial-name "$SLURM_JOB_ID" --output "$OUTPUT" "$@"
