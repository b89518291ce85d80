#!/bin/bash
# Train under Flux, for longer than a job may last. From the checkout:
#   flux batch examples/flux/train.sh
#   GPUS=4 flux batch examples/flux/train.sh
# NOT TRIED: it was written by the manual of Flux. Only its shell was run.
# flux: --job-name=nnlo
# flux: --nodes=2
# of each part
# flux: --time-limit=1h
set -eu
VENV=${VENV:-.venv}            # where nnlo is installed
OUTPUT=${OUTPUT:-results}      # what the run leaves, on a disk that all nodes see
RUN=${RUN:-$(flux job id "$(flux getattr jobid)")}  # the number of the first part, since each part gets a new one
NODES=${NODES:-2}              # as many as --nodes
RANKS=${RANKS:-4}              # of each node, one for each GPU, or on CPUs for each socket or NUMA domain
GPUS=${GPUS:-0}                # of each node; Flux hides the GPUs that a job has not asked for
WARNING=${WARNING:-120}        # seconds before the time limit: for the last batch, a validation and a checkpoint
TRAIN=${TRAIN:---model mnist --split-batches}  # what is trained: options of TrainingDriver

source "$VENV/bin/activate"    # load the site's MPI and Python modules before it
ask_for_gpus=
device=
if [ "$GPUS" != 0 ]; then
    ask_for_gpus=--gpus-per-node=$GPUS  # Flux refuses -g together with --tasks-per-node
    device="--device cuda"              # so that the job fails if torch sees no GPU
fi
# At the time limit itself, Flux leaves only 5 s for a checkpoint. So it is asked for an earlier signal.
code=0
flux run --nodes="$NODES" --tasks-per-node="$RANKS" $ask_for_gpus --signal="USR1@$WARNING" \
    TrainingDriver --trial-name "$RUN" --output "$OUTPUT" $device \
    --checkpoint "checkpoints/$RUN" --restore auto $TRAIN || code=$?
# Without --parent, the next part would be queued within this job, and end with it.
if [ $code = 85 ]; then RUN=$RUN flux --parent batch examples/flux/train.sh; fi
exit $code
