# kubectl apply --kustomize deploy/kubernetes     (deploy/README.md has the steps before it)
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: sekali
resources:
  - settings.yaml
  - migrate.yaml
  - api.yaml
  - worker.yaml
  - restocking.yaml
  - dispatcher.yaml
  - exporter.yaml
  - flower.yaml
  - network.yaml
patches:
  - {target: {kind: Deployment}, path: common.yaml}
  - {target: {kind: Job}, path: common.yaml}
images:
  - {name: sekali, newName: registry.example.org/sekali, newTag: "0.20.0"}
