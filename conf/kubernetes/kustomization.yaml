# kubectl apply -k conf/kubernetes
# docs/operate/kubernetes.md explains the steps before it: an image, and keys.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - settings.yaml
  - head.yaml
  - nodes.yaml
images:
  - name: registry.example.org/seamark
    newName: registry.example.org/seamark # your image
    newTag: 0.8.0
replicas:
  - name: seamark-node
    count: 2 # as many as you have keys for
