#!/bin/bash
# Train with mpirun inside a job, MPICH or Open MPI. From the checkout:
#   sbatch examples/slurm/train_mpirun.sh --model mnist --split-batches --epochs 3
#SBATCH --job-name=nnlo
#SBATCH --ntasks=4             # ranks: begin with one for each socket or NUMA domain of your nodes
#SBATCH --cpus-per-task=16     # the cores of one socket or NUMA domain (see lscpu), for the rank's threads
#SBATCH --time=01:00:00        # no longer than this
#SBATCH --signal=B:USR1@90     # save a checkpoint 90 s before that; the log says how to resume
#SBATCH --open-mode=append     # a job that Slurm queues again keeps its log
#SBATCH --output=%x-%j.log     # %x is the job's name, %j its number
set -eu
VENV=${VENV:-.venv}            # where nnlo is installed
OUTPUT=${OUTPUT:-results}      # what the run leaves, on a disk that all nodes see
MPIRUN=${MPIRUN:-mpirun}       # that of the MPI library which nnlo loads

source "$VENV/bin/activate"    # load the site's MPI and Python modules before it
flags=()
case $("$MPIRUN" --version) in
*"Open MPI"*) flags+=(--bind-to none) ;;  # otherwise each rank, with all its threads, is held to one core
esac
exec "$MPIRUN" -np "$SLURM_NTASKS" "${flags[@]}" \
    TrainingDriver --trial-name "$SLURM_JOB_ID" --output "$OUTPUT" "$@"
