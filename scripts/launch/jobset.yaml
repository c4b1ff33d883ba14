# A run on four hosts with eight GPUs each. A pod that fails is replaced, and joins the others.
# A pod that exits with status 75 has saved its state. It restarts, and this is no failure.
# The lines marked RDMA need InfiniBand or RoCE, and a container runtime with LimitMEMLOCK=infinity:
# the capability IPC_LOCK has no effect for a user other than root. Delete them to use TCP.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: research
spec:
  network:
    enableDNSHostnames: true
    publishNotReadyAddresses: true
  replicatedJobs:
    - name: hosts
      replicas: 1
      template:
        spec:
          parallelism: 4
          completions: 4
          completionMode: Indexed
          backoffLimitPerIndex: 20
          podFailurePolicy:
            rules:
              - action: FailJob # status 2: a mistake in the command or config, so a restart would not help
                onExitCodes: {containerName: research, operator: In, values: [2]}
              - action: Ignore
                onExitCodes: {containerName: research, operator: In, values: [75]}
              - action: Ignore
                onPodConditions: [{type: DisruptionTarget, status: "True"}]
          template:
            spec:
              restartPolicy: Never
              # After SIGTERM, the run has this time to save its state.
              terminationGracePeriodSeconds: 180
              securityContext:
                runAsNonRoot: true
                fsGroup: 1000 # to write to volumes
                # By default, every new pod opens all files to the group, also the keys.
                fsGroupChangePolicy: OnRootMismatch
              containers:
                - name: research
                  image: research:latest
                  command:
                    - bash
                    - -c
                    - |
                      # Some storage drivers ignore fsGroupChangePolicy.
                      chmod -f g-rw "$RUN/privacy.key"
                      command=( train "$CONFIG" --run.directory "$RUN" --resume )
                      [[ -n $SCRIPT ]] && command=( python $SCRIPT )
                      export RESEARCH_RUN=$RUN # a late pod sees there that a script has finished
                      exec research launch --processes 1 --elastic 2:4 --host "$HOSTNAME" \
                        --rendezvous "$RENDEZVOUS" --give-up-seconds 1800 -- "${command[@]}"
                  env:
                    - {name: CONFIG, value: configs/gpt2_124m.py}
                    # In place of CONFIG: a script and its arguments. It gives RUN to research.open_run.
                    - {name: SCRIPT, value: ""}
                    - {name: RUN, value: /runs/research} # or s3://BUCKET/run, without the volume `runs`
                    # <jobset>-<replicated job>-<replica>-<index>.<jobset>
                    - {name: RENDEZVOUS, value: "research-hosts-0-0.research:7777"}
                    - {name: JAX_PLATFORMS, value: "cuda,cpu"} # callbacks need the CPU
                    - {name: NCCL_NET, value: IB} # RDMA: fails instead of falling back to TCP
                    # kubectl create secret generic research --from-literal=secret=$(openssl rand -hex 32)
                    - name: RESEARCH_SECRET
                      valueFrom: {secretKeyRef: {name: research, key: secret}}
                  resources:
                    limits:
                      nvidia.com/gpu: 8
                      rdma/rdma_shared_device_a: 1 # RDMA: `kubectl describe node` shows your name
                  volumeMounts:
                    - {name: runs, mountPath: /runs}
                    - {name: memory, mountPath: /dev/shm}
              volumes:
                - name: runs
                  persistentVolumeClaim: {claimName: runs} # with access mode ReadWriteMany
                - name: memory # for snapshots
                  emptyDir: {medium: Memory, sizeLimit: 64Gi}
