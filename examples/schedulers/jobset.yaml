# kubectl create secret generic seamark --from-literal=secret=$(openssl rand -hex 32)
# kubectl apply -f lost-pods.yaml -f jobset.yaml
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: train
spec:
  replicatedJobs:
    - name: node
      template:
        spec:
          parallelism: 4
          completions: 4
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
                  # Before: [torchrun, train.py]
                  command: [seamark, run, --auto-resume, --skip-if-finished, "--checkpoint-dir=s3://bucket/run", train.py]
                  resources: {limits: {nvidia.com/gpu: 8}}
                  env:
                    - {name: SEAMARK_SECRET, valueFrom: {secretKeyRef: {name: seamark, key: secret}}}
                    - {name: PET_NNODES, value: "4"}
                    - {name: PET_NPROC_PER_NODE, value: "8"}
                    - {name: PET_MASTER_ADDR, value: train-node-0-0.train}
                    - name: PET_NODE_RANK
                      valueFrom: {fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}}
                  volumeMounts:
                    - {name: shm, mountPath: /dev/shm}
              volumes:
                - {name: shm, emptyDir: {medium: Memory}} # NCCL and the workers of a DataLoader need more than the usual 64 MB
