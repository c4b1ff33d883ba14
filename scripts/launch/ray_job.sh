#!/usr/bin/env bash
# Runs asynchronous workers as a job on an existing Ray cluster (`ray up`, KubeRay, `ray start`):
#   RAY_ADDRESS=http://head:8265 scripts/launch/ray_job.sh configs/digits_server.py --run.steps 9000
# To resume the run, submit it again with the same RUN. All machines of the cluster need this package
# and access to the folder RUN.
set -euo pipefail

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

RUN=${RUN:-runs/ray-$(date +%Y%m%d-%H%M%S)}  # an absolute path, or relative to the job's folder
CPUS=${CPUS:-1}                              # per worker
GPUS=${GPUS:-0}                              # per worker

: "${RAY_ADDRESS:?must be the address of the Ray dashboard, such as http://head:8265}"

exec ray job submit --submission-id "research-$(basename "$RUN")-$(date +%s)" -- \
  research launch --engine ray --worker-cpus "$CPUS" --worker-gpus "$GPUS" -- \
  train "$@" --run.directory "$RUN" --resume
