#!/bin/bash
# Train for longer than a job may last: shortly before its time is up it leaves a checkpoint and queues itself again.
#   sbatch examples/slurm/requeue.sh --model mnist --split-batches --epochs 300
#SBATCH --job-name=nnlo-long
#SBATCH --ntasks=4             # ranks: begin with one for each socket or NUMA domain of your nodes
#SBATCH --cpus-per-task=16     # the cores of one socket or NUMA domain (see lscpu), for the rank's threads
#SBATCH --time=04:00:00        # of each part
#SBATCH --signal=B:USR1@60     # seconds for the last batch, a validation and a checkpoint
#SBATCH --requeue              # where a site's jobs are not queued again otherwise
#SBATCH --open-mode=append     # the log goes on too
#SBATCH --output=%x-%j.log     # %x is the job's name, %j its number
set -eu
VENV=${VENV:-.venv}            # where nnlo is installed
OUTPUT=${OUTPUT:-results}      # what the run leaves, on a disk that all nodes see
CHECKPOINT=${CHECKPOINT:-checkpoints/$SLURM_JOB_ID}  # the job keeps its number
EVERY=${EVERY:-30m}            # what a node's failure may cost
PMI=${PMI:-}                   # one of `srun --mpi=list`; if empty, `nnlo pmi` names the one that fits your MPI
LAUNCH=${LAUNCH:-}             # in the place of srun, such as mpirun -np 4, with Open MPI --bind-to none too

source "$VENV/bin/activate"    # load the site's MPI and Python modules before it
export SRUN_CPUS_PER_TASK=${SLURM_CPUS_PER_TASK:-1}  # some versions of srun do not inherit --cpus-per-task
# Without --kill-on-bad-exit, the other ranks would wait until the time limit for a rank that was killed.
[ "$LAUNCH" ] || LAUNCH="srun --mpi=${PMI:-$(nnlo pmi)} --kill-on-bad-exit"
$LAUNCH TrainingDriver --trial-name "$SLURM_JOB_ID" --output "$OUTPUT" \
    --checkpoint "$CHECKPOINT" --checkpoint-every "$EVERY" --restore auto "$@" &
ranks=$!
told=; trap 'told=yes; trap "" USR1; kill -USR1 $ranks' USR1
code=0; wait $ranks || code=$?
if [ $code -gt 128 ]; then code=0; wait $ranks || code=$?; fi  # it was the signal that ended the waiting
if [ "$told" ] && [ $code -gt 2 ]; then code=85; fi  # launchers choose another code if the ranks were still starting
task=${SLURM_ARRAY_TASK_ID:+${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID}  # the last has the whole array's number
if [ $code = 85 ]; then scontrol requeue "${task:-$SLURM_JOB_ID}"; fi
exit $code
