"""A run that the last release has stored in a bucket goes on, with its outputs, on an empty machine."""

from support.stored_trainings import check_stored_outputs


def test_the_emergency_checkpoint_of_0_7_0_in_a_bucket_resumes_with_the_files_of_its_run(tmp_path):
    check_stored_outputs(tmp_path, "0.7.0")
