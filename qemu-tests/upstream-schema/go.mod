module kubeboot/upstream-schema

go 1.26.0
