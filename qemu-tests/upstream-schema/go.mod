module kubeboot/upstream-schema

go 1.27.0
