from lightning import Trainer, seed_everything
from pyannote.audio.models.segmentation import PyanNet
from pyannote.audio.tasks import SpeakerDiarization
from pyannote.database import registry

seed_everything(0)
registry.load_database("data/database.yml")
protocol = registry.get_protocol("Meetings.SpeakerDiarization.Noise")
task = SpeakerDiarization(protocol, duration=0.5, max_speakers_per_chunk=2, batch_size=2)
model = PyanNet(task=task, lstm={"hidden_size": 16, "dropout": 0.1}, linear={"hidden_size": 16})
Trainer(max_epochs=4, accelerator="cpu", devices=2, log_every_n_steps=2).fit(model)
