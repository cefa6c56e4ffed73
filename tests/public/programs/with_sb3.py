import sys

from stable_baselines3 import PPO, SAC
from stable_baselines3.common.callbacks import CheckpointCallback
from stable_baselines3.common.env_util import make_vec_env

if sys.argv[1] == "PPO":
    env = make_vec_env("CartPole-v1", 2, seed=0, monitor_dir="out")
    model = PPO("MlpPolicy", env, n_steps=64, batch_size=32, n_epochs=3, seed=0)
else:
    model = SAC("MlpPolicy", "Pendulum-v1", batch_size=16, policy_kwargs={"net_arch": [16]}, seed=0)
model.learn(512, CheckpointCallback(100, "out"))
model.save("out/final")
