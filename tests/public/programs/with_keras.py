import os

os.environ["KERAS_BACKEND"] = "torch"

import keras
import numpy as np
from toy import inputs, labels

keras.utils.set_random_seed(0)
model = keras.Sequential([keras.layers.Dense(16, "relu"), keras.layers.Dropout(0.1), keras.layers.Dense(2, "softmax")])
model.compile("adam", "sparse_categorical_crossentropy", metrics=["accuracy"])
model.fit(inputs.numpy(), labels.numpy(), 4, 4, 2, [keras.callbacks.CSVLogger("log.csv")], validation_split=0.2)
np.savez("weights.npz", *model.get_weights())
