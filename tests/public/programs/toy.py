"""A data set and a model for the packages that bring neither."""

import torch
from torch import nn

torch.manual_seed(0)
inputs = torch.randn(96, 8)
labels = (inputs.sum(1) > 0).long()
samples = torch.utils.data.TensorDataset(inputs, labels)


def new_model():
    return nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.1), nn.Linear(16, 2))
