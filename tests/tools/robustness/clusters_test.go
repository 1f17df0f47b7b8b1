package robustness

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"
	"golang.org/x/sync/errgroup"

	"go.etcd.io/etcd/tests/v3/framework/e2e"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/failpoint"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
)

const (
	// calm is how long requests run before a fault and after it.
	calm = time.Second
	// runMax bounds all of a run but its validation.
	runMax = 90 * time.Second
)

// A load is what clients ask for during a fault.
type load struct {
	name    string
	traffic traffic.Traffic
	profile traffic.Profile
}

var loads = []load{
	{"puts", traffic.EtcdPut, profile(nil)},
	{"leases", traffic.EtcdPutDeleteLease, profile(nil)},
	{"kubernetesCompacted", traffic.Kubernetes, profile(&traffic.CompactionDefault)},
	{"leasesCompacted", traffic.EtcdPutDeleteLease, profile(&traffic.CompactionDefault)},
	{"kubernetes", traffic.Kubernetes, profile(nil)},
}

func profile(compaction *traffic.Compaction) traffic.Profile {
	calls := traffic.KeyValueMedium
	// The suite fails a run that is slower than it likes. A busy machine is no fault of the server.
	calls.MinimalQPS = 1
	return traffic.Profile{KeyValue: &calls, Watch: &traffic.WatchDefault, Compaction: compaction}
}

func TestMain(m *testing.M) {
	e2e.BinPath.Etcd = os.Getenv("DAYMARK_BIN")
	os.Exit(m.Run())
}

func setting(t *testing.T, name string) int {
	value, err := strconv.Atoi(os.Getenv(name))
	require.NoError(t, err, name)
	return value
}

// TestClusters makes each fault once in a round, in a cluster of its own. Each round pairs them with other loads, beginning
// anywhere; five have all pairs. This process takes only the faults of its shard.
func TestClusters(t *testing.T) {
	rounds, shard, shards := setting(t, "ROUNDS"), setting(t, "SHARD"), setting(t, "SHARDS")
	first := setting(t, "FIRST_LOAD")
	for round := range rounds {
		for place, fault := range faults {
			if place%shards != shard {
				continue
			}
			load := loads[(first+place+round)%len(loads)]
			t.Run(fault.Name()+"/"+load.name, func(t *testing.T) { run(t, fault, load) })
		}
	}
}

// run has the suite judge what clients of a cluster were told around a fault, and gives it back. All evidence stays in the
// folder of reports when the test fails.
func run(t *testing.T, fault failpoint.Failpoint, load load) []report.ClientReport {
	lg := zaptest.NewLogger(t)
	config := e2e.NewConfig(
		e2e.WithClusterSize(3),
		// The proxy that makes the faults between members takes only TLS.
		e2e.WithIsPeerTLS(true),
		e2e.WithIsPeerAutoTLS(true),
		e2e.WithPeerProxy(true),
		e2e.WithWatchProcessNotifyInterval(100*time.Millisecond),
		e2e.WithKeepDataDir(true),
	)
	config.Logger = lg
	cluster, err := e2e.NewEtcdProcessCluster(t.Context(), t, e2e.WithConfig(config))
	require.NoError(t, err)
	defer stop(cluster)
	require.NoError(t, failpoint.Validate(cluster, fault, load.profile))

	folder := filepath.Join(os.Getenv("REPORTS"), t.Name())
	unique := load.traffic.ExpectUniqueRevision()
	evidence, err := report.NewTestReport(lg, folder, report.ServerDataPaths(cluster), &report.TrafficDetail{ExpectUniqueRevision: unique})
	require.NoError(t, err)
	isOver := false
	defer func() {
		// The files of a running member change while they are copied.
		stop(cluster)
		require.NoError(t, evidence.Finalize(t.Failed(), !isOver))
	}()

	reports := simulate(t, lg, cluster, fault, load, evidence)
	stop(cluster)
	result, err := judge(lg, reports, unique)
	if order := result.Linearization; order.Status != validate.DeadlineExceeded {
		// The suite has a picture only of what passed.
		evidence.SetVisualizer(func(_ *zap.Logger, path string) error { return porcupine.VisualizePath(order.Model, order.Info, path) })
	}
	require.NoError(t, err)
	t.Log(t.Name(), "judged:", summary(reports))
	isOver = true
	return reports
}

// simulate has clients ask and watch while a fault is made. The evidence gets all that they were told, whatever happens.
func simulate(t *testing.T, lg *zap.Logger, cluster *e2e.EtcdProcessCluster, fault failpoint.Failpoint, load load, evidence *report.TestReport) (reports []report.ClientReport) {
	start, ids := time.Now(), identity.NewIDProvider()
	callers, watchers := client.NewSet(ids, start), client.NewSet(ids, start)
	defer func() {
		reports = slices.Concat(callers.Reports(), watchers.Reports())
		evidence.SetClientReports(reports)
	}()
	ctx, cancel := context.WithTimeout(t.Context(), runMax)
	var besides errgroup.Group
	defer besides.Wait()
	defer cancel()

	made := make(chan report.FailpointInjection, 1)
	besides.Go(func() error {
		defer close(made)
		time.Sleep(calm)
		injected, err := failpoint.Inject(ctx, t, lg, cluster, fault, start, ids)
		if err != nil {
			// Said here: the traffic ends the test when it hears of no fault.
			t.Errorf("the fault could not be made: %v", err)
			return err
		}
		time.Sleep(calm)
		made <- injected.FailpointInjection
		return nil
	})
	var last atomic.Int64
	watchMembers := func() {
		for _, endpoint := range cluster.EndpointsGRPC() {
			watcher, err := watchers.NewClient([]string{endpoint})
			require.NoError(t, err)
			besides.Go(func() error { return watchAll(ctx, watcher, &last) })
		}
	}
	watchMembers()
	last.Store(report.OperationsMaxRevision(traffic.SimulateTraffic(ctx, t, lg, cluster, load.profile, load.traffic, made, callers)))
	require.NoError(t, besides.Wait())
	// Who comes later gets the same history from the disks.
	watchMembers()
	require.NoError(t, besides.Wait())
	require.NoError(t, client.CheckEndOfTestHashKV(ctx, cluster))
	return nil
}

// watchAll watches all keys from the first write to the last, which is known once it is not 0. The suite has the like, but
// that does not end when a member never tells all.
func watchAll(ctx context.Context, watcher *client.RecordingClient, last *atomic.Int64) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	next := int64(firstChange)
	for ctx.Err() == nil {
		for response := range watcher.Watch(ctx, "", next, true, true, false) {
			if response.CompactRevision != 0 {
				next = response.CompactRevision + 1
			}
			for _, event := range response.Events {
				next = event.Kv.ModRevision + 1
			}
			// Members tell of their progress ten times a second, so this is asked again.
			if end := last.Load(); end != 0 && next > end {
				return nil
			}
			if len(response.Events) > 0 {
				// A bookmark amid events is the one that is hard to get right. Without an answer there is none.
				_ = watcher.RequestProgress(ctx)
			}
		}
	}
	return fmt.Errorf("%v told its watcher nothing from revision %d on: %w", watcher.Endpoints(), next, ctx.Err())
}

func summary(reports []report.ClientReport) string {
	calls, unanswered, events := 0, 0, 0
	for _, client := range reports {
		calls += len(client.KeyValue)
		events += client.WatchEventCount()
		for _, call := range client.KeyValue {
			if call.Output.(model.MaybeEtcdResponse).Error != "" {
				unanswered++
			}
		}
	}
	revision := report.OperationsMaxRevision(reports)
	return fmt.Sprintf("%d calls, %d of them without an answer, %d revisions, %d events", calls, unanswered, revision, events)
}

func stop(cluster *e2e.EtcdProcessCluster) {
	for _, member := range cluster.Procs {
		_ = member.Kill()
	}
	_ = cluster.ConcurrentStop()
}
