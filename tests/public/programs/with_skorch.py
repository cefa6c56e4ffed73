import torch
from skorch import NeuralNetClassifier
from skorch.callbacks import Checkpoint, LRScheduler
from toy import inputs, labels, new_model

NeuralNetClassifier(
    new_model(),
    criterion=torch.nn.CrossEntropyLoss,
    optimizer=torch.optim.Adam,
    max_epochs=4,
    batch_size=4,
    iterator_train__shuffle=True,
    callbacks=[LRScheduler("StepLR", step_size=2), Checkpoint(dirname="out")],
).fit(inputs.numpy(), labels.numpy())
