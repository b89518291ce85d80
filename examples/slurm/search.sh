#!/bin/bash
# Search hyperparameters; submit the same line again to go on where a job had to leave. From the checkout:
#   sbatch examples/slurm/search.sh --model mnist --epochs 3 --num-iterations 20
#SBATCH --job-name=nnlo-search
#SBATCH --ntasks=7             # a dispatcher, and blocks of BLOCK ranks: 1 + 6 x 1
#SBATCH --cpus-per-task=4      # cores for each rank's threads, up to a socket or NUMA domain (see lscpu)
#SBATCH --time=04:00:00        # no longer than this
#SBATCH --signal=B:USR1@90     # 90 s before that: leave after a checkpoint, with exit code 85
#SBATCH --open-mode=append     # a job that Slurm queues again keeps its log
#SBATCH --output=%x-%j.log     # %x is the job's name, %j its number
set -eu
VENV=${VENV:-.venv}            # where nnlo is installed
SEARCH=${SEARCH:-search}       # the search's own folder: results, and where it goes on
BLOCK=${BLOCK:-1}              # ranks that train one trial; with more than one, --split-batches lets all train
PMI=${PMI:-}                   # one of `srun --mpi=list`; if empty, `nnlo pmi` names the one that fits your MPI
LAUNCH=${LAUNCH:-}             # in the place of srun, such as mpirun -np 7, with Open MPI --bind-to none too

source "$VENV/bin/activate"    # load the site's MPI and Python modules before it
export SRUN_CPUS_PER_TASK=${SLURM_CPUS_PER_TASK:-1}  # some versions of srun do not inherit --cpus-per-task
# Without --kill-on-bad-exit, the other ranks would wait until the time limit for a rank that was killed.
[ "$LAUNCH" ] || LAUNCH="srun --mpi=${PMI:-$(nnlo pmi)} --kill-on-bad-exit"
exec $LAUNCH OptimizationDriver --block-size "$BLOCK" --checkpoint "$SEARCH" --opt-restore "$@"
