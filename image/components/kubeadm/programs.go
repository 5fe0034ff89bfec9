//go:build tools

// Package kubeadm names the program that is built from this go.mod, for `go mod tidy` to keep what it needs.
package kubeadm

import _ "k8s.io/kubernetes/cmd/kubeadm"
