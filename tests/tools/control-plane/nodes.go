package controlplane

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	coordination "k8s.io/api/coordination/v1"
	core "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/wait"
	"k8s.io/client-go/informers"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/cache"
	"k8s.io/utils/ptr"
)

// playNodes does what kubelets do, without containers: it renews the leases of nodes, says that each pod runs that was given to one,
// and lets go of those that are deleted.
func playNodes(ctx context.Context, t *testing.T, client kubernetes.Interface, count int) {
	for i := range count {
		name := fmt.Sprintf("worker%d", i)
		room := core.ResourceList{
			core.ResourceCPU: resource.MustParse("32"), core.ResourceMemory: resource.MustParse("64Gi"), core.ResourcePods: resource.MustParse("110"),
		}
		status := core.NodeStatus{Capacity: room, Allocatable: room, Conditions: []core.NodeCondition{{
			Type: core.NodeReady, Status: core.ConditionTrue, LastHeartbeatTime: meta.Now(), LastTransitionTime: meta.Now(),
		}}}
		// A kubelet registers its node with the status, too. A later update could conflict with the controllers.
		_, err := client.CoreV1().Nodes().Create(ctx, &core.Node{ObjectMeta: meta.ObjectMeta{Name: name}, Status: status}, meta.CreateOptions{})
		require.NoError(t, err)
		go wait.UntilWithContext(ctx, func(ctx context.Context) { renew(ctx, client, name) }, 10*time.Second)
	}
	factory := informers.NewSharedInformerFactory(client, time.Second)
	_, err := factory.Core().V1().Pods().Informer().AddEventHandler(cache.ResourceEventHandlerFuncs{
		AddFunc:    func(pod any) { run(ctx, client, pod.(*core.Pod)) },
		UpdateFunc: func(_, pod any) { run(ctx, client, pod.(*core.Pod)) },
	})
	require.NoError(t, err)
	factory.Start(ctx.Done())
}

// renew fails now and then while the store has no leader. The next one comes in time.
func renew(ctx context.Context, client kubernetes.Interface, node string) {
	leases := client.CoordinationV1().Leases(core.NamespaceNodeLease)
	now := ptr.To(meta.NowMicro())
	lease, err := leases.Get(ctx, node, meta.GetOptions{})
	if err != nil {
		spec := coordination.LeaseSpec{HolderIdentity: &node, LeaseDurationSeconds: ptr.To(int32(40)), RenewTime: now}
		_, _ = leases.Create(ctx, &coordination.Lease{ObjectMeta: meta.ObjectMeta{Name: node}, Spec: spec}, meta.CreateOptions{})
		return
	}
	lease.Spec.RenewTime = now
	_, _ = leases.Update(ctx, lease, meta.UpdateOptions{})
}

// run is called again each second, so that a call which fails is repeated.
func run(ctx context.Context, client kubernetes.Interface, pod *core.Pod) {
	pods := client.CoreV1().Pods(pod.Namespace)
	switch {
	case pod.Spec.NodeName == "":
	case pod.DeletionTimestamp != nil:
		_ = pods.Delete(ctx, pod.Name, meta.DeleteOptions{GracePeriodSeconds: ptr.To(int64(0))})
	case pod.Status.Phase != core.PodRunning:
		pod = pod.DeepCopy()
		pod.Status.Phase, pod.Status.StartTime = core.PodRunning, ptr.To(meta.Now())
		for _, condition := range []core.PodConditionType{core.PodReady, core.ContainersReady} {
			pod.Status.Conditions = append(pod.Status.Conditions, core.PodCondition{Type: condition, Status: core.ConditionTrue})
		}
		_, _ = pods.UpdateStatus(ctx, pod, meta.UpdateOptions{})
	}
}
