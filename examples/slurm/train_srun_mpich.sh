#!/bin/bash
# Train with MPICH under srun. From the checkout:
#   sbatch examples/slurm/train_srun_mpich.sh --model mnist --split-batches --epochs 3
#SBATCH --job-name=nnlo
#SBATCH --ntasks=4             # ranks: begin with one for each socket or NUMA domain of your nodes
#SBATCH --cpus-per-task=16     # the cores of one socket or NUMA domain (see lscpu), for the rank's threads
#SBATCH --time=01:00:00        # no longer than this
#SBATCH --signal=USR1@90       # save a checkpoint 90 s before that; the log says how to resume
#SBATCH --open-mode=append     # a job that Slurm queues again keeps its log
#SBATCH --output=%x-%j.log     # %x is the job's name, %j its number
set -eu
VENV=${VENV:-.venv}            # where nnlo is installed
OUTPUT=${OUTPUT:-results}      # what the run leaves, on a disk that all nodes see
PMI=${PMI:-}                   # one of `srun --mpi=list`; if empty, `nnlo pmi` names the one that fits your MPI

source "$VENV/bin/activate"    # load the site's MPI and Python modules before it
# Some versions of srun do not take --cpus-per-task from the lines above.
# Without --kill-on-bad-exit, the other ranks would wait until the time limit for a rank that was killed.
exec srun --mpi="${PMI:-$(nnlo pmi)}" --kill-on-bad-exit --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}" \
    TrainingDriver --trial-name "$SLURM_JOB_ID" --output "$OUTPUT" "$@"
