#!/bin/bash
# Search hyperparameters; submit the same line again to go on where a job had to leave. From the checkout:
#   sbatch examples/slurm/search.sh --model mnist --epochs 3 --num-iterations 20
#SBATCH --job-name=nnlo-search
#SBATCH --ntasks=7             # a dispatcher, and blocks of BLOCK ranks: 1 + 2 x 3
#SBATCH --time=04:00:00        # no longer than this
#SBATCH --signal=B:USR1@90     # 90 s before that: leave after a checkpoint, with exit code 85
#SBATCH --output=%x-%j.log     # %x is the job's name, %j its number
set -eu
VENV=${VENV:-.venv}            # where nnlo is installed
SEARCH=${SEARCH:-search}       # the search's own folder: results, and where it goes on
BLOCK=${BLOCK:-3}              # ranks that train one trial: a master and its workers
LAUNCH=${LAUNCH:-srun --mpi=pmi2}  # Open MPI: srun --mpi=pmix; or mpirun -np 7, with Open MPI --bind-to none too

source "$VENV/bin/activate"    # load the site's MPI and Python modules before it
exec $LAUNCH OptimizationDriver --block-size "$BLOCK" --checkpoint "$SEARCH" --opt-restore "$@"
