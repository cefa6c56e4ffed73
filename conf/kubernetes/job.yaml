# Submits a training to the nodes, and follows it: kubectl apply -f job.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: train
spec:
  backoffLimit: 0 # Seamark restarts what fails
  podFailurePolicy:
    rules:
      # The pod was told to end, and the ranks have saved: the next pod submits the training again.
      - action: Ignore
        onExitCodes: {operator: In, values: [143]}
  template:
    metadata:
      labels: {app.kubernetes.io/component: job}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 90 # the ranks have 30 s to save, and the last save 30 s more
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: keys
          image: registry.example.org/seamark:0.8.0
          command: [sh, -ec]
          args:
            - |
              install -d -m 700 /run/seamark/keys
              install -m 600 /keys/operator.key /run/seamark/keys
          securityContext: &restricted
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: keys, mountPath: /keys, readOnly: true}
            - {name: run, mountPath: /run/seamark}
      containers:
        - name: run
          image: registry.example.org/seamark:0.8.0
          command: [seamark, run, --name, train, --nnodes, "2", --nproc-per-node, "2"]
          # /data is the shared volume in nodes.yaml. A node's other directories are deleted with its pod.
          args: [--checkpoint-dir, /data/train, examples/train_bytes.py]
          securityContext: *restricted
          volumeMounts:
            - {name: settings, mountPath: /etc/seamark, readOnly: true}
            - {name: run, mountPath: /run/seamark}
            - {name: state, mountPath: /var/lib/seamark}
      volumes:
        - {name: settings, configMap: {name: seamark}}
        - {name: keys, secret: {secretName: seamark-keys, defaultMode: 0440}}
        - {name: run, emptyDir: {medium: Memory}}
        - {name: state, emptyDir: {}}
