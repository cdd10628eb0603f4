# kubectl apply -k . (bring-up.sh does it, the first time).
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - namespace.yaml
  - account.yaml
  - config.yaml
  - services.yaml
  - statefulset.yaml
  - budget.yaml
  - network.yaml
images:
  # Your build of docker/Dockerfile, pinned by tag or digest.
  - name: torc
    newName: registry.example/torc
    newTag: "0.6.0"
