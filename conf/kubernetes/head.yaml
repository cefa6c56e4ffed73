# Gives each pod a name that the others know: seamark-head-0.seamark, seamark-node-0.seamark, ...
apiVersion: v1
kind: Service
metadata:
  name: seamark
  labels: {app.kubernetes.io/name: seamark}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # the head has to find itself before it is ready
  selector: {app.kubernetes.io/name: seamark}
  ports:
    - {name: lighthouse, port: 29710}
    - {name: events, port: 29711}
    - {name: coordinator, port: 29712}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: seamark-head
  labels: {app.kubernetes.io/name: seamark, app.kubernetes.io/component: head}
spec:
  serviceName: seamark
  replicas: 1 # there can be only one
  selector:
    matchLabels: {app.kubernetes.io/name: seamark, app.kubernetes.io/component: head}
  template:
    metadata:
      labels: {app.kubernetes.io/name: seamark, app.kubernetes.io/component: head}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 90 # the ranks of all jobs have 30 s to save, and the last save 30 s more
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001 # any number except 0
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # Seamark uses only keys that belong to its user and that no other user can read.
        - name: keys
          image: registry.example.org/seamark:0.8.0
          command: [sh, -ec]
          args:
            - |
              install -d -m 700 /run/seamark/keys
              install -m 600 /keys/*.key /run/seamark/keys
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
          command: [bash, /etc/seamark/run-daemons.sh, "lighthouse,coordinator"]
          securityContext: *restricted
          ports:
            - {name: lighthouse, containerPort: 29710}
            - {name: events, containerPort: 29711}
            - {name: coordinator, containerPort: 29712}
          # 1 means that a node or job has a problem, 2 that the daemons don't answer. There is no livenessProbe, because
          # supervisord restarts the daemons, and a restart of the pod would interrupt all jobs.
          readinessProbe:
            exec: {command: [sh, -c, "seamark status > /dev/null; test $? -le 1"]}
            periodSeconds: 30
            timeoutSeconds: 15
          resources:
            requests: {cpu: "1", memory: 1Gi}
          volumeMounts:
            - {name: settings, mountPath: /etc/seamark, readOnly: true}
            - {name: run, mountPath: /run/seamark}
            - {name: state, mountPath: /var/lib/seamark}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: settings, configMap: {name: seamark}}
        - {name: keys, secret: {secretName: seamark-keys, defaultMode: 0440}}
        - {name: run, emptyDir: {medium: Memory}}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    # Jobs, shards and logs of the daemons. Use a disk, not NFS.
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
