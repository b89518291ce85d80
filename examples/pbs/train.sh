#!/bin/bash
# Train under PBS with the mpiexec of PALS, as on HPE's Cray machines, for longer than a job may last. From the checkout:
#   qsub examples/pbs/train.sh
# NOT TRIED: it was written by PBS' manual and a site's guide to PALS, without either at hand. Only its shell was run.
#PBS -N nnlo
# the project that is charged: put yours here, and add the queue and resources that your site asks for
#PBS -A PROJECT
# nodes
#PBS -l select=2
#PBS -l place=scatter
# of each part, and longer than STOP_AFTER
#PBS -l walltime=01:00:00
# PBS may start the job again, as after a preemption or the failure of a node
#PBS -r y
# one log for output and errors
#PBS -j oe
set -eu
cd "$PBS_O_WORKDIR"
# Change these here: the next part gets only RUN from this one.
VENV=${VENV:-.venv}            # where nnlo is installed
OUTPUT=${OUTPUT:-results}      # what the run leaves, on a disk that all nodes see
RUN=${RUN:-${PBS_JOBID%%.*}}   # the number of the first part, since each part gets a new one
RANKS=${RANKS:-4}              # of each node, one for each GPU, or on CPUs for each socket or NUMA domain
CORES=${CORES:-8}              # for each rank's threads: the node's cores divided by RANKS
STOP_AFTER=${STOP_AFTER:-55m}  # the rest of the walltime is for the last batch, a validation and a checkpoint
TRAIN=${TRAIN:---model mnist --split-batches}  # what is trained: options of TrainingDriver

source "$VENV/bin/activate"    # load the site's MPI (Cray's MPICH) and Python modules before it
export MPICH_GPU_SUPPORT_ENABLED=0  # nnlo gives MPI only host memory
nodes=$(sort -u "$PBS_NODEFILE" | wc -l)
# PBS gives no warning before the walltime ends: it sends SIGTERM, and SIGKILL after the queue's kill_delay. So timeout
# tells the supervisor earlier. That needs mpiexec neither to pass on a signal, nor to return the ranks' exit code.
code=0
timeout --foreground --preserve-status "$STOP_AFTER" nnlo supervise --checkpoint "checkpoints/$RUN" -- \
    mpiexec -n $((nodes * RANKS)) --ppn "$RANKS" --depth "$CORES" --cpu-bind depth \
    env -u OMP_NUM_THREADS TrainingDriver --trial-name "$RUN" --output "$OUTPUT" \
    --checkpoint "checkpoints/$RUN" --restore auto $TRAIN || code=$?
# No exit code requeues a job, and only operators may call qrerun. After qdel, whose SIGTERM ends this shell, none follows.
if [ $code = 85 ]; then qsub -W "depend=afterany:$PBS_JOBID" -v "RUN=$RUN" examples/pbs/train.sh; fi
exit $code
