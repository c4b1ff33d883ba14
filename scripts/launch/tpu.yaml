# A run on a TPU slice on GKE. Its hosts find each other with TPU_WORKER_HOSTNAMES, which GKE sets. If
# a host fails, the whole slice is replaced. So this is no elastic launch: the run restarts and resumes.
# So it does after SIGTERM, when the pods save and exit with status 75.
# The hosts share no disk: write your bucket into RUN, and let the pods' service account write to it.
# If the config has your own classes or functions, add --trust, so that new pods may run them from there.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: research-tpu
  annotations:
    alpha.jobset.sigs.k8s.io/exclusive-topology: cloud.google.com/gke-nodepool
spec:
  failurePolicy:
    maxRestarts: 100
    rules:
      - {name: mistake, action: FailJobSet, onJobFailureReasons: [PodFailurePolicy]}
  replicatedJobs:
    - name: slice
      replicas: 1
      template:
        spec:
          parallelism: 4
          completions: 4
          backoffLimit: 0
          podFailurePolicy:
            rules:
              - action: FailJob # status 2: a mistake in the command or config, so a restart would not help
                onExitCodes: {containerName: research, operator: In, values: [2]}
          template:
            spec:
              restartPolicy: Never
              terminationGracePeriodSeconds: 180
              securityContext: {runAsUser: 0} # on many nodes, only root may use the TPUs
              nodeSelector:
                cloud.google.com/gke-tpu-accelerator: tpu-v5-lite-podslice
                cloud.google.com/gke-tpu-topology: 4x4
              containers:
                - name: research
                  image: research:latest
                  command:
                    - bash
                    - -c
                    - |
                      [[ -n $SCRIPT ]] && exec research python $SCRIPT
                      exec research train "$CONFIG" --run.directory "$RUN" --resume
                  env:
                    - {name: CONFIG, value: configs/gpt2_124m.py}
                    # In place of CONFIG: a script and its arguments. It gives RUN to research.open_run.
                    - {name: SCRIPT, value: ""}
                    - {name: RUN, value: "gs://BUCKET/runs/research-tpu"}
                    - {name: RESEARCH_WAIT_SECONDS, value: "300"} # to outlast an outage
                    - {name: JAX_PLATFORMS, value: "tpu,cpu"} # callbacks need the CPU
                  resources:
                    limits: {google.com/tpu: 4}
