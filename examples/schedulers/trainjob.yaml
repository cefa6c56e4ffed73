# kubectl create secret generic seamark --from-literal=secret=$(openssl rand -hex 32)
# kubectl apply -f lost-pods.yaml -f trainjob.yaml
# Only a runtime can set a failure policy. With torch-distributed, a job ends after 6 failed or preempted containers.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainingRuntime
metadata:
  name: seamark
  labels: {trainer.kubeflow.org/framework: torch}
spec:
  # This policy sets PET_NNODES, PET_NPROC_PER_NODE, PET_NODE_RANK, PET_MASTER_ADDR and PET_MASTER_PORT.
  mlPolicy: {numNodes: 1, torch: {}}
  template:
    spec:
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels: {trainer.kubeflow.org/trainjob-ancestor-step: trainer}
            spec:
              completionMode: Indexed
              # With a limit per index, Kubernetes' pause before a replacement grows only with that pod's losses.
              backoffLimitPerIndex: 20
              maxFailedIndexes: 0
              # Only a failed pod is replaced, so that the others keep the snapshots in their memory.
              podFailurePolicy:
                rules:
                  - {action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}
                  - {action: Ignore, onExitCodes: {operator: In, values: [143]}}
                  # Other codes are retried up to the limit, such as 2: a host or the bucket can't be reached.
                  - {action: FailJob, onExitCodes: {operator: In, values: [1, 3, 64, 78, 130]}}
              template:
                metadata:
                  labels: {seamark/replace-if-lost: "true"} # see lost-pods.yaml
                spec:
                  restartPolicy: Never
                  terminationGracePeriodSeconds: 120
                  containers:
                    - name: node
                      image: registry.example.org/train:latest
                      volumeMounts:
                        - {name: shm, mountPath: /dev/shm}
                  volumes:
                    - {name: shm, emptyDir: {medium: Memory}} # NCCL and the workers of a DataLoader need more than the usual 64 MB
---
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: train
spec:
  runtimeRef: {name: seamark, kind: TrainingRuntime}
  trainer:
    numNodes: 4
    image: registry.example.org/train:latest
    # Before: [torchrun, train.py]
    command: [seamark, run, --auto-resume, --skip-if-finished, "--checkpoint-dir=s3://bucket/run", train.py]
    resourcesPerNode: {limits: {nvidia.com/gpu: 8}}
    env:
      - {name: SEAMARK_SECRET, valueFrom: {secretKeyRef: {name: seamark, key: secret}}}
