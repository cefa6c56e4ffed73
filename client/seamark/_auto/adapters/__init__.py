"""What the adapters for trainers and for custom loops share.

attaching        checks whether a framework can be protected
found_trainings  tells the user what is not protected
attributes       saves the attributes of objects without a ``state_dict``, such as callbacks
trainer_record   what a trainer records beside its state, also without the flag
trainings        a training loop's entry in the run record, and the collectives at its start
experiments      describes what the script has set up, and refuses the state of another experiment
same_code        gives a host that joins a job the files with which the job began
user_changes     says what a resume does with each change, and which command does something else
leaks            leaves out a growing variable that kills each process which restores it
"""
