#!/bin/bash
# Train with a parameter server on each node. A node's GPUs form one worker, so that its link carries one update.
# --batch is the batch of a node, which its GPUs split. Rank 0 validates on a GPU of the first node. From the checkout:
#   sbatch --nodes=4 examples/slurm/train_servers.sh --model cifar10 --mode downpour --epochs 20
#SBATCH --job-name=nnlo-servers
#SBATCH --nodes=2              # or give that to sbatch
#SBATCH --gpus-per-node=4      # not --gpus-per-task: NCCL fails if a rank cannot see the other GPUs of its node
#SBATCH --ntasks-per-node=5    # one more than a node has GPUs: its server steps on the CPU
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
nodes=$(scontrol show hostnames "$SLURM_JOB_NODELIST")
gpus=$((SLURM_NTASKS_PER_NODE - 1))

# This file, beside the log, names each rank's node: first those of the servers, and then those of each worker's ranks.
export SLURM_HOSTFILE=$PWD/nnlo-servers-$SLURM_JOB_ID.hosts
echo "$nodes" > "$SLURM_HOSTFILE"
for node in $nodes; do
    for ((gpu = 0; gpu < gpus; gpu++)); do
        echo "$node" >> "$SLURM_HOSTFILE"
    done
done

# Before Slurm 24.05, pmi2 takes each of these tasks for a node of its own, so a worker's ranks share no memory.
# Without --kill-on-bad-exit, the other ranks would wait until the time limit for a rank that was killed.
exec srun --mpi="${PMI:-$(nnlo pmi)}" --kill-on-bad-exit --ntasks=$((SLURM_JOB_NUM_NODES * SLURM_NTASKS_PER_NODE)) \
    --distribution=arbitrary --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}" \
    TrainingDriver --device cuda --n-servers "$SLURM_JOB_NUM_NODES" --n-processes "$gpus" \
    --trial-name "$SLURM_JOB_ID" --output "$OUTPUT" "$@"
