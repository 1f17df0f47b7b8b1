package controlplane

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	apps "k8s.io/api/apps/v1"
	core "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/errors"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apiserver/pkg/storage/cacher/consistency"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/clientcmd"
	"k8s.io/component-base/metrics/legacyregistry"
	apiserver "k8s.io/kubernetes/cmd/kube-apiserver/app/testing"
	controllermanager "k8s.io/kubernetes/cmd/kube-controller-manager/app/testing"
	scheduler "k8s.io/kubernetes/cmd/kube-scheduler/app"
	scheduleroptions "k8s.io/kubernetes/cmd/kube-scheduler/app/options"
	"k8s.io/kubernetes/test/utils/kubeconfig"
	"k8s.io/utils/ptr"
)

const (
	replicas  = 30
	writers   = 8
	namespace = "apps"
)

// TestControlPlane rolls deployments out, over and over, while members of the store are killed.
func TestControlPlane(t *testing.T) {
	// The API server compares its caches with its store; by default each five minutes.
	consistency.CheckPeriod = 10 * time.Second
	ctx := t.Context()
	store := startStore(t, 3)
	server := apiserver.StartTestServerOrDie(t, nil, []string{"--etcd-compaction-interval=30s", "--event-ttl=1m"}, store.config())
	defer server.TearDownFn()
	file := filepath.Join(t.TempDir(), "kubeconfig")
	require.NoError(t, clientcmd.WriteToFile(*kubeconfig.CreateKubeConfig(server.ClientConfig), file))
	// With a port, it would listen on every interface.
	controllers := controllermanager.StartTestServerOrDie(t, ctx, []string{"--kubeconfig=" + file, "--leader-elect=false", "--secure-port=0"})
	defer controllers.TearDownFn()
	defer startScheduler(ctx, t, file)()
	client := kubernetes.NewForConfigOrDie(server.ClientConfig)
	playNodes(ctx, t, client, 5)

	work := startWork(ctx, t, client, "work", writers)
	deploy(ctx, t, client)
	for round, who := range []string{"leader", "follower", "leader"} {
		victim := store.leader()
		if who == "follower" {
			victim = store.members[(slices.Index(store.members, victim)+1)%len(store.members)]
		}
		t.Logf("%s is killed, a %s", victim.name, who)
		store.kill(victim)
		rollOut(ctx, t, client, fmt.Sprintf("round%d", round))
		store.restart(victim)
	}
	work.finish(ctx, t)

	require.NoError(t, client.CoreV1().Namespaces().Delete(ctx, namespace, meta.DeleteOptions{}))
	eventually(t, "the namespace is gone with all that was in it", func() bool {
		_, err := client.CoreV1().Namespaces().Get(ctx, namespace, meta.GetOptions{})
		return errors.IsNotFound(err)
	})
	checkCaches(t)
}

// TestConsistentList lists pods after each change of another resource. The API server answers from its cache once that has reached the
// revision of the store. It asks for progress only every 100 ms, so a fast list shows that the store has sent progress by itself.
func TestConsistentList(t *testing.T) {
	ctx := t.Context()
	server := apiserver.StartTestServerOrDie(t, nil, nil, startStore(t, 1).config())
	defer server.TearDownFn()
	client := kubernetes.NewForConfigOrDie(server.ClientConfig)
	var times []time.Duration
	for i := range 41 {
		other := &core.Namespace{ObjectMeta: meta.ObjectMeta{Name: fmt.Sprintf("other%d", i)}}
		_, err := client.CoreV1().Namespaces().Create(ctx, other, meta.CreateOptions{})
		require.NoError(t, err)
		begun := time.Now()
		_, err = client.CoreV1().Pods("").List(ctx, meta.ListOptions{})
		require.NoError(t, err)
		times = append(times, time.Since(begun))
	}
	slices.Sort(times)
	median := times[len(times)/2]
	t.Logf("the median of a consistent list is %v", median)
	require.Less(t, median, 40*time.Millisecond)
}

// startScheduler returns the function that stops it. Kubernetes' own helper for tests would listen on every interface.
func startScheduler(ctx context.Context, t *testing.T, kubeconfig string) func() {
	options := scheduleroptions.NewOptions()
	for name, value := range map[string]string{"kubeconfig": kubeconfig, "leader-elect": "false", "secure-port": "0"} {
		for _, flags := range options.Flags.FlagSets {
			if flags.Lookup(name) != nil {
				require.NoError(t, flags.Set(name, value))
			}
		}
	}
	ctx, cancel := context.WithCancel(ctx)
	config, scheduling, err := scheduler.Setup(ctx, options)
	require.NoError(t, err)
	ended := make(chan error)
	go func() { ended <- scheduler.Run(ctx, config, scheduling) }()
	return func() {
		cancel()
		<-ended
	}
}

func deploy(ctx context.Context, t *testing.T, client kubernetes.Interface) {
	_, err := client.CoreV1().Namespaces().Create(ctx, &core.Namespace{ObjectMeta: meta.ObjectMeta{Name: namespace}}, meta.CreateOptions{})
	require.NoError(t, err)
	labels := map[string]string{"app": "app"}
	deployment := &apps.Deployment{ObjectMeta: meta.ObjectMeta{Name: "app"}, Spec: apps.DeploymentSpec{
		Replicas: ptr.To(int32(replicas)), Selector: &meta.LabelSelector{MatchLabels: labels},
		Template: core.PodTemplateSpec{ObjectMeta: meta.ObjectMeta{Labels: labels}, Spec: core.PodSpec{
			Containers: []core.Container{{Name: "main", Image: "none"}},
		}},
	}}
	_, err = client.AppsV1().Deployments(namespace).Create(ctx, deployment, meta.CreateOptions{})
	require.NoError(t, err)
	waitRolledOut(ctx, t, client, "none")
}

// rollOut replaces all pods.
func rollOut(ctx context.Context, t *testing.T, client kubernetes.Interface, image string) {
	deployments := client.AppsV1().Deployments(namespace)
	eventually(t, "the deployment is changed", func() bool {
		deployment, err := deployments.Get(ctx, "app", meta.GetOptions{})
		if err != nil {
			return false
		}
		deployment.Spec.Template.Spec.Containers[0].Image = image
		_, err = deployments.Update(ctx, deployment, meta.UpdateOptions{})
		return err == nil
	})
	waitRolledOut(ctx, t, client, image)
}

func waitRolledOut(ctx context.Context, t *testing.T, client kubernetes.Interface, image string) {
	eventually(t, "all pods run "+image, func() bool {
		pods, err := client.CoreV1().Pods(namespace).List(ctx, meta.ListOptions{})
		if err != nil || len(pods.Items) != replicas {
			return false
		}
		for _, pod := range pods.Items {
			if pod.Status.Phase != core.PodRunning || pod.Spec.Containers[0].Image != image || pod.DeletionTimestamp != nil {
				return false
			}
		}
		return true
	})
}

// checkCaches reads what the API server has found in its own comparisons.
func checkCaches(t *testing.T) {
	succeeded := 0.0
	eventually(t, "the caches are compared with the store", func() bool {
		families, err := legacyregistry.DefaultGatherer.Gather()
		require.NoError(t, err)
		for _, family := range families {
			if family.GetName() != "apiserver_storage_consistency_checks_total" {
				continue
			}
			for _, metric := range family.GetMetric() {
				for _, label := range metric.GetLabel() {
					require.False(t, label.GetValue() == "failure" && metric.GetCounter().GetValue() > 0, "a cache differs: %v", metric)
					if label.GetValue() == "success" {
						succeeded += metric.GetCounter().GetValue()
					}
				}
			}
		}
		return succeeded > 0
	})
}

func eventually(t *testing.T, what string, happens func() bool) {
	t.Helper()
	require.Eventually(t, happens, 2*startMax, 200*time.Millisecond, what)
}
