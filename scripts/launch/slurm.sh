#!/usr/bin/env bash
# A run that continues when nodes fail, and is queued again when its time is over:
#   sbatch scripts/launch/slurm.sh configs/gpt2_124m.py --run.steps 20000
#   sbatch scripts/launch/slurm.sh python train.py   # a script that calls research.open_run
#SBATCH --job-name=research
#SBATCH --nodes=4
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
# Takes all cores and all memory of each node. By default, a task gets one core.
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --time=24:00:00
# Keeps the job when a node fails.
#SBATCH --no-kill
#SBATCH --requeue
#SBATCH --open-mode=append
# Sends SIGTERM to all tasks three minutes before the end. They save the same step, and exit with 75.
#SBATCH --signal=TERM@180
set -uo pipefail

PROCESSES=${PROCESSES:-1} # per node; they divide its GPUs
MAX_PROCESSES=$((PROCESSES * SLURM_NNODES))
MIN_PROCESSES=${MIN_PROCESSES:-$(((MAX_PROCESSES + 1) / 2))} # on all nodes together
MAX_RESTARTS=${MAX_RESTARTS:-100}

# --run.directory among the arguments means the same as RUN.
previous=
for word in "$@"; do
  if [[ $previous == --run.directory || $word == --run.directory=* ]]; then
    directory=${word#--run.directory=}
    if [[ ${RUN:-$directory} != "$directory" ]]; then
      echo "error: --run.directory is $directory, but RUN is $RUN: give only one of them" >&2
      exit 2
    fi
    RUN=$directory
  fi
  previous=$word
done
# A job that is queued again keeps its number, and therefore its run folder. Without a shared disk,
# set RUN to an address such as s3://BUCKET/run.
export RUN=${RUN:-runs/slurm-$SLURM_JOB_ID}
# A script names its folder itself, and can read RUN for that.
[[ ${1:-} =~ (^|/)python[0-9.]*$ ]] || set -- train "$@" --run.directory "$RUN" --resume

# The nodes of this job prove to each other that they belong to it.
RESEARCH_SECRET=$(openssl rand -hex 32)
export RESEARCH_SECRET

# srun waits for a lost node, and then reports its status, 137, in place of the run's. So the launch
# on the first node, where this script runs too, writes the status of the run to a file.
status_file=$(mktemp)
trap 'rm -f "$status_file"' EXIT

# SLURM also keeps a job that has lost its first node, and with it this script. The job would idle
# until its time limit, so the other nodes queue it again. Later nodes ask SLURM less often.
watch_first_node() {
  local nodes
  while sleep $((15 * SLURM_NODEID)) && kill -0 $$; do
    nodes=$(squeue --noheader --jobs "$SLURM_JOB_ID" --states RUNNING --format %N) &&
      [[ -n $nodes ]] && nodes=$(scontrol show hostnames "$nodes") &&
      ! grep -qxF "$FIRST_NODE" <<<"$nodes" && scontrol requeue "$SLURM_JOB_ID"
  done
}
export FIRST_NODE=${SLURMD_NODENAME:-}
task="$(declare -f watch_first_node)"'
((SLURM_NODEID)) && watch_first_node &>/dev/null &
exec research launch "$@"'

# The launch waits for a lost first node longer than SLURM does, whose default is 300 s.
srun --no-kill --kill-on-bad-exit=0 --wait=0 --cpu-bind=none bash -c "$task" task \
  --processes "$PROCESSES" --elastic "$MIN_PROCESSES:$MAX_PROCESSES" --status-file "$status_file" \
  --give-up-seconds 900 -- "$@" &
step=$!
while kill -0 "$step" 2>/dev/null && [[ ! -s $status_file ]]; do sleep 0.5; done
if [[ -s $status_file ]]; then
  status=$(<"$status_file")
  for _ in {1..20}; do kill -0 "$step" 2>/dev/null && sleep 0.5; done # the other nodes end
else
  wait "$step"
  status=$?
fi

# 75: the run is saved. 137, 143: a signal has killed the launch.
if ((status == 75 || status == 137 || status == 143)); then
  if ((${SLURM_RESTART_COUNT:-0} < MAX_RESTARTS)); then
    scontrol requeue "$SLURM_JOB_ID"
  else
    echo "error: this job has restarted $MAX_RESTARTS times: submit it again with RUN=$RUN" >&2
  fi
fi
exit "$status"
