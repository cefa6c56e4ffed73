import torch
from rfdetr import RFDETRNano

if __name__ == "__main__":
    torch.manual_seed(0)
    model = RFDETRNano(
        pretrain_weights=None,
        freeze_encoder=True,
        resolution=64,
        hidden_dim=64,
        num_queries=8,
        num_select=8,
        group_detr=2,
    )
    model.train(
        dataset_dir="data/coco",
        epochs=4,
        batch_size=2,
        num_workers=1,
        expanded_scales=False,
        checkpoint_interval=2,
        seed=0,
        device="cpu",
        devices=2,
        strategy="ddp",
    )
