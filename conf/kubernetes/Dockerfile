# The image of all pods. Build it in the root of the checkout:
#   docker build -f conf/kubernetes/Dockerfile -t registry.example.org/seamark:0.8.0 .
#
# pip installs torch with CUDA. A base image that has torch, such as pytorch/pytorch, works too,
# if its Python is 3.12 or newer.
FROM python:3.15-slim

COPY setup.py setup.cfg pyproject.toml README.md LICENSE /src/
COPY client /src/client
COPY daemons /src/daemons
COPY conf /src/conf
RUN pip install --no-cache-dir /src && rm -r /src

# Your training scripts, at the same path for all pods. Install their packages here, too.
WORKDIR /workspace
COPY examples examples
