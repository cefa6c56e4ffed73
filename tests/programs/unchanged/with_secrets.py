"""Puts secrets into its variables in many ways, and checks them in each step. Its result has all that it computes."""

import argparse
import hashlib
import json
import os
import sys
import time
from pathlib import Path

import torch

parser = argparse.ArgumentParser()
for option in ("--data", "--judge", "--hub-token", "--login-file"):
    parser.add_argument(option)
args = parser.parse_args()
login_token = Path(args.login_file).read_text()


class Reporter:
    texts = None

    def expected(self):
        return {
            "Authorization": "Bearer " + os.environ["REPORT_TO"],
            "bytes": os.environ["REPORT_TO"].encode(),
            "judge": json.loads(args.judge),
            "login": f"Token {login_token.strip()}",
            "command": [" ".join(sys.argv), dict(vars(args))],
            "shards": [f"{args.data} {number}" for number in range(300)],
        }

    def send(self):
        self.texts = self.texts or self.expected()
        assert self.texts == self.expected()


torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD([{"params": model.parameters(), "source": args.hub_token}], lr=0.01)
reporter = Reporter()
computed = []
step = 0
os.makedirs("out", exist_ok=True)
for epoch in range(20):
    torch.save(vars(args), "out/training_args.bin")
    for batch in torch.utils.data.DataLoader(torch.randn(20, 4), 4):
        loss = model(batch).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        reporter.send()
        computed.append(f"training in epoch {epoch}: {hashlib.md5(repr(loss.item()).encode()).hexdigest()}")
        step += 1
        print(f"STEP {step} of {os.getpid()}", flush=True)
        time.sleep(0.2 * os.path.exists(os.environ.get("NODE_HOLD", "")))
print(f"RESULT {hashlib.md5(repr((model.weight.tolist(), computed)).encode()).hexdigest()}", flush=True)
