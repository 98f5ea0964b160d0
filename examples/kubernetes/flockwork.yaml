# Runs three nodes on Kubernetes. All of them are equal, and they can start in any order.
#
# First create the invite with which they find and trust each other. This needs no running node:
#
#   kubectl create secret generic flockwork-invite --from-literal=invite="$(flockwork invite --new-cluster \
#     flockwork-0.flockwork:7071,flockwork-1.flockwork:7071)"
#   kubectl apply -f flockwork.yaml
#   kubectl exec flockwork-0 -- /flockwork run -- /flockwork --version
#
# The image contains only flockwork. Build your own from it for jobs that need other programs.
#
# Jobs share the memory limit of their node's container. If they exceed it, Kubernetes 1.28 and later kills all processes
# of the container, so also the node and its other jobs. No setting of a pod changes that. Do one of these:
#
# - Set `singleProcessOOMKill: true` in the configuration of the kubelet (1.32 and later). Then only a job is killed.
# - Submit jobs with `--mem 1GiB --limit address_space=1GiB`. A process then gets an error before the memory is used up.
apiVersion: v1
kind: Service
metadata:
  name: flockwork
  labels: {app: flockwork}
spec:
  clusterIP: None # each node gets a host name of its own
  publishNotReadyAddresses: true # the nodes must find each other before they are ready
  selector: {app: flockwork}
  ports:
    - {name: https, port: 7070}
    - {name: cluster-tcp, port: 7071}
    - {name: cluster-udp, port: 7071, protocol: UDP}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: flockwork
  labels: {app: flockwork}
spec:
  replicas: 3
  serviceName: flockwork
  podManagementPolicy: Parallel # no node waits for another one
  selector:
    matchLabels: {app: flockwork}
  template:
    metadata:
      labels: {app: flockwork}
    spec:
      automountServiceAccountToken: false # jobs must not control Kubernetes
      securityContext: {runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532}
      # Longer than the deadline of `drain`, so that jobs can finish.
      terminationGracePeriodSeconds: 330
      containers:
        - name: flockwork
          image: flockwork:0.10.0
          args: [node]
          env:
            - name: FLOCKWORK_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: FLOCKWORK_ADVERTISE # the address changes when the pod moves
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: FLOCKWORK_JOIN
              valueFrom: {secretKeyRef: {name: flockwork-invite, key: invite}}
            - {name: FLOCKWORK_LISTEN, value: "0.0.0.0:7071"}
            - {name: FLOCKWORK_HTTP, value: "0.0.0.0:7070"}
            - {name: FLOCKWORK_DATA_DIR, value: /data}
            - {name: FLOCKWORK_MEMORY, value: 3584MiB} # for jobs; the rest of the limit is for the node
          ports:
            - {name: https, containerPort: 7070}
            - {name: cluster-tcp, containerPort: 7071}
            - {name: cluster-udp, containerPort: 7071, protocol: UDP}
          # Both run over HTTPS, because a node refuses plain HTTP from other machines.
          livenessProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: https, scheme: HTTPS}
          lifecycle:
            preStop:
              exec: {command: [/flockwork, drain, --self, --deadline, 5m]}
          resources:
            # The node offers its limits to jobs, so the requests are equal to them. Without a limit, it would offer all
            # processors of its host.
            requests: {cpu: "2", memory: 4Gi}
            limits: {cpu: "2", memory: 4Gi}
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: flockwork
spec:
  maxUnavailable: 1 # most copies of each job stay available while machines are maintained
  selector:
    matchLabels: {app: flockwork}
