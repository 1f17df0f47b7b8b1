// The library of Kubernetes' API server, with its tests of the storage layer. tests/tools/install.sh builds them in a copy of it,
// together with the files here; go.sum pins the library, whose own go.sum pins the rest.
module daymark/tests/tools/kubernetes

go 1.27

require k8s.io/apiserver v0.38.0
