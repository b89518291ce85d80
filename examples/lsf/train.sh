#!/bin/bash
# Train under LSF with jsrun, as on machines of IBM's Power 9. From the checkout:
#   bsub < examples/lsf/train.sh
# bsub reads the #BSUB lines only from its standard input.
# NOT TRIED: it was written by LSF's and jsrun's manuals, without either at hand. Only its shell was run.
#BSUB -J nnlo
# the project that is charged: put yours here
#BSUB -P PROJECT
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
NODES=${NODES:-2}              # as many as -nnodes
RANKS=${RANKS:-6}              # of each node, one for each GPU, or on CPUs for each socket or NUMA domain
DEVICE=${DEVICE:-cuda}         # so that the job fails if torch sees no GPU; cpu on nodes without GPUs
TRAIN=${TRAIN:---model mnist --split-batches}  # what is trained: options of TrainingDriver

source "$VENV/bin/activate"    # load the site's MPI (Spectrum MPI) and Python modules before it
# One resource set for each node, not for each GPU: NCCL can fail if a rank cannot see the other GPUs of its node.
# With Spectrum MPI's GPU hooks, CUDA calls before MPI_Init can fail.
# jsrun sets OMP_NUM_THREADS, which nnlo would take for your choice. Without it, nnlo divides the cores among the ranks.
exec jsrun --nrs "$NODES" --rs_per_host 1 --tasks_per_rs "$RANKS" \
    --cpu_per_rs ALL_CPUS --gpu_per_rs ALL_GPUS --bind none --smpiargs="-disable_gpu_hooks" \
    env -u OMP_NUM_THREADS TrainingDriver --trial-name "$LSB_JOBID" --output "$OUTPUT" --device "$DEVICE" \
    --checkpoint "$CHECKPOINT" --restore auto $TRAIN
