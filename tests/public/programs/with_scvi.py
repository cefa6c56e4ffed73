import os

import scvi

scvi.settings.seed = 0
cells = scvi.data.synthetic_iid(batch_size=160, n_genes=400)
scvi.model.SCVI.setup_anndata(cells, batch_key="batch")
model = scvi.model.SCVI(cells, n_hidden=640, n_layers=2)
model.train(
    max_epochs=8,
    batch_size=16,
    accelerator="cpu",
    devices=2,
    strategy="ddp_find_unused_parameters_true",
    check_val_every_n_epoch=1,
    # With a monitor, both ranks remove the same files, and one of them often fails at that.
    callbacks=[scvi.train.SaveCheckpoint("saves", "{epoch}", monitor=None, save_top_k=-1, check_nan_gradients=False)],
    plan_kwargs={"n_epochs_kl_warmup": 6},
)
if os.environ["RANK"] == "0":
    model.save("out")
    for name, curve in model.history.items():
        curve.to_csv(f"out/{name}.csv")
