# kubectl create secret generic seamark --from-literal=secret=$(openssl rand -hex 32)
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: train
spec:
  # This runtime sets PET_NNODES, PET_NPROC_PER_NODE, PET_NODE_RANK, PET_MASTER_ADDR and PET_MASTER_PORT.
  # By JobSet's defaults, a container restarts after every exit code but 0, until the job has had 6 failures.
  runtimeRef: {name: torch-distributed}
  trainer:
    numNodes: 4
    image: registry.example.org/train:latest
    # Before: [torchrun, train.py]
    command: [seamark, run, --auto-resume, "--checkpoint-dir=s3://bucket/run", train.py]
    resourcesPerNode: {limits: {nvidia.com/gpu: 8}}
    env:
      - {name: SEAMARK_SECRET, valueFrom: {secretKeyRef: {name: seamark, key: secret}}}
