# Lets the recipes replace the pod of an unreachable node. Apply it once in each namespace.
#
# A Job with a failure policy waits until a pod's node confirms its end, which an unreachable node never does. This removes
# a pod with the label seamark/replace-if-lost once it is evicted, its grace period is over, and its address is silent.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: seamark-lost-pods
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: seamark-lost-pods
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list, patch, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: seamark-lost-pods
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: seamark-lost-pods}
subjects:
  - {kind: ServiceAccount, name: seamark-lost-pods}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: seamark-lost-pods
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: seamark-lost-pods}
  template:
    metadata:
      labels: {app.kubernetes.io/name: seamark-lost-pods}
    spec:
      serviceAccountName: seamark-lost-pods
      terminationGracePeriodSeconds: 1
      containers:
        - name: watch
          image: python:3.15-slim # any image with Python will do
          resources: {requests: {cpu: 10m, memory: 64Mi}}
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          command: [python, -u, -c]
          args:
            - |
              import json, os, socket, ssl, time
              from datetime import UTC, datetime
              from http.client import HTTPSConnection
              from pathlib import Path

              ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
              PODS = f"/api/v1/namespaces/{(ACCOUNT / 'namespace').read_text()}/pods"
              # Python's default context rejects the certificates of some clusters for lack of optional fields.
              TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
              TLS.load_verify_locations(ACCOUNT / "ca.crt")

              def call(method, path, patch=None):
                  headers = {"Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}"}
                  headers["Content-Type"] = "application/strategic-merge-patch+json"
                  port = int(os.environ["KUBERNETES_SERVICE_PORT"])
                  server = HTTPSConnection(os.environ["KUBERNETES_SERVICE_HOST"], port, timeout=30, context=TLS)
                  server.request(method, PODS + path, patch and json.dumps(patch), headers)
                  answer = server.getresponse()
                  if answer.status >= 400:
                      raise OSError(f"{method} {path}: {answer.read().decode()}")
                  return json.load(answer)

              def answers(address):
                  try:
                      socket.create_connection((address, 9), timeout=5).close()
                  except OSError as error:
                      return isinstance(error, ConnectionRefusedError)
                  return True

              def is_lost(pod):
                  deadline = pod["metadata"].get("deletionTimestamp")
                  if not deadline or datetime.fromisoformat(deadline) > datetime.now(UTC):
                      return False
                  if pod["status"]["phase"] in ("Succeeded", "Failed"):
                      return False
                  # If only its kubelet is down, the pod still trains.
                  address = pod["status"].get("podIP")
                  return not address or not answers(address)

              def remove(name):
                  finalizer = {"$deleteFromPrimitiveList/finalizers": ["batch.kubernetes.io/job-tracking"]}
                  call("PATCH", f"/{name}", {"metadata": finalizer})
                  call("DELETE", f"/{name}?gracePeriodSeconds=0")
                  print(f"removed the lost pod {name}")

              while True:
                  try:
                      for pod in filter(is_lost, call("GET", "?labelSelector=seamark/replace-if-lost")["items"]):
                          remove(pod["metadata"]["name"])
                  except OSError as error:
                      print(error)
                  time.sleep(15)
