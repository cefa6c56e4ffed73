import torch
from ignite.engine import Events, create_supervised_evaluator, create_supervised_trainer
from ignite.handlers import ModelCheckpoint, PiecewiseLinear
from ignite.metrics import Loss
from toy import new_model, samples

model, loss = new_model(), torch.nn.CrossEntropyLoss()
optimizer, loader = torch.optim.Adam(model.parameters()), torch.utils.data.DataLoader(samples, 4, shuffle=True)
trainer = create_supervised_trainer(model, optimizer, loss)
evaluator = create_supervised_evaluator(model, {"loss": Loss(loss)})
trainer.add_event_handler(Events.ITERATION_STARTED, PiecewiseLinear(optimizer, "lr", [(0, 0.01), (100, 0.0)]))
trainer.add_event_handler(Events.EPOCH_COMPLETED, lambda: print(evaluator.run(loader).metrics))
trainer.add_event_handler(Events.EPOCH_COMPLETED, ModelCheckpoint("out", n_saved=2), {"model": model})
trainer.run(loader, max_epochs=4)
