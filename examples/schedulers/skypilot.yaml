# SEAMARK_SECRET=$(openssl rand -hex 32) sky jobs launch --secret SEAMARK_SECRET skypilot.yaml
num_nodes: 4
resources:
  accelerators: H100:8
  use_spot: true
  job_recovery:
    # 2: a host or the bucket can't be reached. 143: preempted.
    recover_on_exit_codes: [2, 143]
workdir: .
secrets:
  SEAMARK_SECRET: null
# Replace URL with the address of Seamark's repository. The name on PyPI belongs to another project.
setup: pip install -r requirements.txt "seamark[buckets] @ git+URL"
run: |
  # SkyPilot ends all hosts once one is lost, so save as soon as the cloud announces a preemption.
  case $(grep -oiE '"cloud": *"[a-z]+"' <<<"$SKYPILOT_CLUSTER_INFO" | tr A-Z a-z) in
    *'"aws"') export SEAMARK_AGENT_PREEMPTION_NOTICE=aws ;;
    *'"gcp"') export SEAMARK_AGENT_PREEMPTION_NOTICE=google ;;
    *'"azure"') export SEAMARK_AGENT_PREEMPTION_NOTICE=azure ;;
  esac
  # Before, the next line was: torchrun
  seamark run --auto-resume --skip-if-finished --checkpoint-dir s3://bucket/run \
    --nnodes $SKYPILOT_NUM_NODES --node-rank $SKYPILOT_NODE_RANK --nproc-per-node $SKYPILOT_NUM_GPUS_PER_NODE \
    --master-addr $(echo "$SKYPILOT_NODE_IPS" | head -n 1) train.py
