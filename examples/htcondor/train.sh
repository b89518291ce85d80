#!/bin/bash
# Train in one slot of HTCondor, and resume after an eviction. From the checkout, on a disk that the pool shares:
#   condor_submit examples/htcondor/train.sub
# NOT TRIED under HTCondor: only this script was run, without its submit file.
set -eu
RUN=$1                         # the job's number, which stays the same when the job starts again
VENV=${VENV:-.venv}            # where nnlo is installed
OUTPUT=${OUTPUT:-results}      # what the run leaves
CHECKPOINT=${CHECKPOINT:-checkpoints/$RUN}  # not in the slot's scratch folder, which an eviction removes
RANKS=${RANKS:-2}              # one for each GPU, or on CPUs for each socket; they divide the slot's cores
TRAIN=${TRAIN:---model mnist --split-batches}  # what is trained: options of TrainingDriver

source "$VENV/bin/activate"    # load the site's MPI and Python modules before it
# With exec, mpirun gets HTCondor's signal, and HTCondor gets the exit code.
exec mpirun -np "$RANKS" --bind-to none \
    TrainingDriver --trial-name "$RUN" --output "$OUTPUT" \
    --checkpoint "$CHECKPOINT" --restore auto $TRAIN
