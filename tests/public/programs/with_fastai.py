# ruff: noqa: E402
import torch

# fastai 2.8 imports this function, which torch 2.16 has removed.
vars(torch.jit).setdefault("script", lambda function: function)

from fastai.basics import CrossEntropyLossFlat, DataLoaders, Learner, accuracy, set_seed
from fastai.callback.all import CSVLogger
from toy import new_model, samples

set_seed(0)
loaders = DataLoaders.from_dsets(samples, samples, bs=4, num_workers=0)
learner = Learner(loaders, new_model(), CrossEntropyLossFlat(), metrics=accuracy, cbs=CSVLogger())
learner.fit_one_cycle(4)
learner.save("final")
