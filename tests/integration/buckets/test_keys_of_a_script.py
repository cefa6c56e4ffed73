"""A script sets the variables of its own data's bucket, and its checkpoints still go to the command's."""

from support.spot_machines import SCRIPT, Machine, saved_steps


def test_the_emergency_checkpoint_has_the_access_of_the_command(bucket, tmp_path, monkeypatch):
    monkeypatch.setenv("EPOCHS", "12")
    own = "import os; os.environ.update(AWS_ACCESS_KEY_ID='for-data', AWS_ENDPOINT_URL_S3='http://127.0.0.1:1')\n"
    (script := tmp_path / "train.py").write_text(own + SCRIPT.read_text())
    with Machine(bucket, script=(script,), every="never") as machine:
        machine.train(5)
        machine.preempt()
        assert max(saved.step for saved in saved_steps(bucket)) == machine.steps()[-1]
