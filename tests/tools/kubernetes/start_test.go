package factory_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"k8s.io/apimachinery/pkg/api/apitesting"
	"k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apiserver/pkg/apis/example"
	examplev1 "k8s.io/apiserver/pkg/apis/example/v1"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/etcd3/testserver"
	"k8s.io/apiserver/pkg/storage/feature"
	"k8s.io/apiserver/pkg/storage/storagebackend"
	"k8s.io/apiserver/pkg/storage/storagebackend/factory"
)

// TestAPIServer does what an API server does to its store besides reading and writing: it asks for health, size and version, and
// compacts. Kubernetes' own tests of that have a client without a server.
func TestAPIServer(t *testing.T) {
	scheme := runtime.NewScheme()
	require.NoError(t, example.AddToScheme(scheme))
	require.NoError(t, examplev1.AddToScheme(scheme))
	codec := apitesting.TestCodec(serializer.NewCodecFactory(scheme), examplev1.SchemeGroupVersion)
	config := storagebackend.NewDefaultConfig("/registry", codec)
	config.Transport.ServerList = testserver.RunEtcd(t).Endpoints()
	config.CompactionInterval = time.Second
	eventually := func(what string, happens func() bool) {
		require.Eventually(t, happens, 30*time.Second, 50*time.Millisecond, what)
	}

	newPod, newPods := func() runtime.Object { return &example.Pod{} }, func() runtime.Object { return &example.PodList{} }
	pods := *config.ForResource(schema.GroupResource{Resource: "pods"})
	store, destroy, err := factory.Create(pods, newPod, newPods, nil, "/pods/")
	require.NoError(t, err)
	defer destroy()
	eventually("progress of watches is not asked for: the version is taken for an old one", func() bool {
		return feature.DefaultFeatureSupportChecker.Supports(storage.RequestWatchProgress)
	})

	isHealthy, err := factory.CreateHealthCheck(*config, t.Context().Done())
	require.NoError(t, err)
	eventually("not healthy", func() bool { return isHealthy() == nil })
	isReady, err := factory.CreateReadyCheck(*config, t.Context().Done())
	require.NoError(t, err)
	eventually("not ready", func() bool { return isReady() == nil })

	monitor, err := factory.CreateMonitor(*config)
	require.NoError(t, err)
	defer monitor.Close()
	metrics, err := monitor.Monitor(t.Context())
	require.NoError(t, err)
	require.Positive(t, metrics.Size)

	var pod example.Pod
	require.NoError(t, store.Create(t.Context(), "/pods/default/first", &example.Pod{}, &pod, 0))
	then := storage.ListOptions{
		ResourceVersion: pod.ResourceVersion, ResourceVersionMatch: metav1.ResourceVersionMatchExact,
		Predicate: storage.Everything, Recursive: true,
	}
	require.NoError(t, store.GetList(t.Context(), "/pods/", then, &example.PodList{}))
	require.NoError(t, store.Create(t.Context(), "/pods/default/second", &example.Pod{}, nil, 0))
	eventually("not compacted", func() bool {
		return errors.IsResourceExpired(store.GetList(t.Context(), "/pods/", then, &example.PodList{}))
	})
}
