from pytorch_tabnet.tab_model import TabNetClassifier
from toy import inputs, labels

model, data = TabNetClassifier(), (inputs.numpy(), labels.numpy())
model.fit(*data, eval_set=[data], max_epochs=4, batch_size=8, virtual_batch_size=8)
model.save_model("final")
