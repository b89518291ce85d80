#!/bin/bash
# Search hyperparameters on all GPUs of one node or several; submit the same line again to go on. From the checkout:
#   sbatch --nodes=2 examples/slurm/search_gpus.sh --model cifar10 --epochs 20 --num-iterations 40
#SBATCH --job-name=nnlo-search
#SBATCH --nodes=2              # or give that to sbatch
#SBATCH --gpus-per-node=4      # not --gpus-per-task: the dispatcher needs none, and NCCL must see them all
#SBATCH --ntasks-per-node=5    # one more than a node has GPUs; only the first node uses that place, for the dispatcher
#SBATCH --cpus-per-task=4      # cores for each rank, and for its loader processes
#SBATCH --time=04:00:00        # no longer than this
#SBATCH --signal=B:USR1@90     # 90 s before that: leave after a checkpoint, with exit code 85
#SBATCH --open-mode=append     # a job that Slurm queues again keeps its log
#SBATCH --output=%x-%j.log     # %x is the job's name, %j its number
set -eu
VENV=${VENV:-.venv}            # where nnlo is installed
SEARCH=${SEARCH:-search}       # the search's own folder, on a disk that all nodes see
BLOCK=${BLOCK:-1}              # GPUs that train one trial
PMI=${PMI:-}                   # one of `srun --mpi=list`; if empty, `nnlo pmi` names the one that fits your MPI

source "$VENV/bin/activate"    # load the site's MPI, CUDA and Python modules before it
gpus=$((SLURM_JOB_NUM_NODES * (SLURM_NTASKS_PER_NODE - 1)))
unset SLURM_NTASKS_PER_NODE    # or srun warns that the nodes get unequal numbers of ranks
# NoPack spreads the ranks evenly and gives the one left over to the first node, also where Slurm would fill nodes up.
# Without --kill-on-bad-exit, the other ranks would wait until the time limit for a rank that was killed.
exec srun --mpi="${PMI:-$(nnlo pmi)}" --kill-on-bad-exit --ntasks=$((gpus + 1)) \
    --distribution=block,NoPack --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}" \
    OptimizationDriver --block-size "$BLOCK" --device cuda --checkpoint "$SEARCH" --opt-restore "$@"
