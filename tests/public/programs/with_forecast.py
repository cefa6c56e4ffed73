import os

from neuralforecast import NeuralForecast
from neuralforecast.models import NHITS
from neuralforecast.utils import generate_series

model = NHITS(
    h=4,
    input_size=16,
    mlp_units=3 * [[16, 16]],
    dropout_prob_theta=0.1,
    batch_size=2,
    windows_batch_size=16,
    max_steps=48,
    val_check_steps=7,
    early_stop_patience_steps=20,
    accelerator="cpu",
    devices=2,
    log_every_n_steps=1,
)
forecast = NeuralForecast([model], freq="D")
forecast.fit(generate_series(40, max_length=80), val_size=8)
if os.environ["RANK"] == "0":
    forecast.save("out", save_dataset=False)
