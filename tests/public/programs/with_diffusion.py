import torch
from denoising_diffusion_pytorch import GaussianDiffusion, Trainer, Unet

if __name__ == "__main__":
    torch.manual_seed(0)
    diffusion = GaussianDiffusion(Unet(8, dim_mults=(1, 2)), image_size=8, timesteps=10)
    Trainer(
        diffusion, "data/images", train_num_steps=40, save_and_sample_every=10, num_samples=4, calculate_fid=False
    ).train()
