#!/bin/bash
# Train under LSF with jsrun, as on machines of IBM's Power 9. From the checkout:
#   bsub < examples/lsf/train.sh
# bsub reads the #BSUB lines only from its standard input.
# NOT TRIED: it was written by LSF's and jsrun's manuals, without either at hand. Only its shell was run.
#BSUB -J nnlo
# nodes
#BSUB -nnodes 2
# minutes, no longer than this
#BSUB -W 60
# the log; %J is the job's number
#BSUB -o nnlo-%J.log
# two minutes before its time is up: leave after a checkpoint, with exit code 85
#BSUB -wa USR1
#BSUB -wt 2
# and be queued again
#BSUB -Q 85
set -eu
VENV=${VENV:-.venv}            # where nnlo is installed
OUTPUT=${OUTPUT:-results}      # what the run leaves, on a disk that all nodes see
CHECKPOINT=${CHECKPOINT:-checkpoints/$LSB_JOBID}  # the job keeps its number
SETS=${SETS:-12}               # resource sets of one rank each: a master and eleven workers
CORES=${CORES:-7}              # cores of each
GPUS=${GPUS:-1}                # and GPUs
TRAIN=${TRAIN:---model mnist}  # what is trained: options of TrainingDriver

source "$VENV/bin/activate"    # load the site's MPI (Spectrum MPI) and Python modules before it
exec jsrun --nrs "$SETS" --tasks_per_rs 1 --cpu_per_rs "$CORES" --gpu_per_rs "$GPUS" --bind none \
    TrainingDriver --trial-name "$LSB_JOBID" --output "$OUTPUT" \
    --checkpoint "$CHECKPOINT" --checkpoint-every 30m --restore auto $TRAIN
