apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: seamark-node
  labels: {app.kubernetes.io/name: seamark, app.kubernetes.io/component: node}
spec:
  serviceName: seamark
  replicas: 2 # kustomization.yaml has the number that counts
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: seamark, app.kubernetes.io/component: node}
  template:
    metadata:
      labels: {app.kubernetes.io/name: seamark, app.kubernetes.io/component: node}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 90 # the ranks have 30 s to save, and the last save 30 s more
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001 # the same as for the head
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # The ranks get only the key of their node, and that of replica groups.
        - name: keys
          image: registry.example.org/seamark:0.8.0
          command: [sh, -ec]
          args:
            - |
              install -d -m 700 /run/seamark/keys
              install -m 600 "/keys/$HOSTNAME.key" /keys/client.key /run/seamark/keys
          securityContext: &restricted
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: keys, mountPath: /keys, readOnly: true}
            - {name: run, mountPath: /run/seamark}
      containers:
        - name: daemons
          image: registry.example.org/seamark:0.8.0
          command: [bash, /etc/seamark/run-daemons.sh, agent]
          env:
            - name: SEAMARK_AGENT_HOST
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
          securityContext: *restricted
          # Fails if the agent has ended for good. There is no livenessProbe, because supervisord restarts the agent, and a
          # restart of the pod would end its ranks.
          readinessProbe:
            exec: {command: [supervisorctl, --serverurl, unix:///run/seamark/daemons/supervisor.sock, status]}
            periodSeconds: 30
            timeoutSeconds: 15
          resources:
            requests: {cpu: "4", memory: 16Gi} # with room for snapshots: docs/train/snapshots.md
            # limits: {nvidia.com/gpu: 8} # a pod for each host with GPUs
          volumeMounts:
            - {name: settings, mountPath: /etc/seamark, readOnly: true}
            - {name: run, mountPath: /run/seamark}
            - {name: state, mountPath: /var/lib/seamark}
            - {name: tmp, mountPath: /tmp}
            - {name: shm, mountPath: /dev/shm}
            # - {name: data, mountPath: /data}
      volumes:
        - {name: settings, configMap: {name: seamark}}
        - {name: keys, secret: {secretName: seamark-keys, defaultMode: 0440}}
        - {name: run, emptyDir: {medium: Memory}}
        - {name: state, emptyDir: {}} # with the logs of the ranks
        - {name: tmp, emptyDir: {}}
        - {name: shm, emptyDir: {medium: Memory, sizeLimit: 8Gi}} # counts as memory of the pod
        # Checkpoints and results, on storage that all nodes can write to (ReadWriteMany). job.yaml needs it.
        # - {name: data, persistentVolumeClaim: {claimName: training-data}}
