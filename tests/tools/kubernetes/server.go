// Package testserver takes the place of the package of that name in Kubernetes' module: its tests ask it for a server of their own,
// and get the one that DAYMARK_BIN names as a process instead of an etcd within their own.
package testserver

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest"

	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

const (
	// startMax is how long a start may take on a slow machine.
	startMax = 60 * time.Second
	// Ports are below those that the kernel hands out for outgoing connections.
	firstPort, ports = 20_000, 10_000
)

// T is the name that Kubernetes' helpers use for the test that they belong to.
type T = testing.TB

var nextPort atomic.Uint32

func init() { nextPort.Store(rand.Uint32N(ports)) }

// freeURL is one on which nobody listens.
func freeURL(t testing.TB) url.URL {
	for range ports {
		address := fmt.Sprintf("localhost:%d", firstPort+nextPort.Add(1)%ports)
		connection, err := net.Dial("tcp", address)
		if err != nil {
			return url.URL{Scheme: "http", Host: address}
		}
		_ = connection.Close()
	}
	t.Fatal("no free port")
	return url.URL{}
}

// newConfig has what the tests change of a server before they start it.
func newConfig(t testing.TB) *embed.Config {
	config := embed.NewConfig()
	client, peer := freeURL(t), freeURL(t)
	config.ListenClientUrls, config.AdvertiseClientUrls = []url.URL{client}, []url.URL{client}
	config.ListenPeerUrls, config.AdvertisePeerUrls = []url.URL{peer}, []url.URL{peer}
	config.Dir = filepath.Join(t.TempDir(), "data")
	return config
}

// flags says in etcd's flags what the tests can have changed.
func flags(config *embed.Config) []string {
	client, peer := config.ListenClientUrls[0].String(), config.ListenPeerUrls[0].String()
	flags := []string{
		"--data-dir=" + config.Dir,
		"--listen-client-urls=" + client, "--advertise-client-urls=" + client,
		"--listen-peer-urls=" + peer, "--initial-advertise-peer-urls=" + peer,
		"--initial-cluster=default=" + peer,
		// As Kubernetes has it: nothing here outlives its test.
		"--unsafe-no-fsync",
		fmt.Sprintf("--watch-progress-notify-interval=%v", config.WatchProgressNotifyInterval),
		fmt.Sprintf("--quota-backend-bytes=%d", config.QuotaBackendBytes),
	}
	if tls := config.ClientTLSInfo; !tls.Empty() {
		flags = append(flags, "--cert-file="+tls.CertFile, "--key-file="+tls.KeyFile, "--trusted-ca-file="+tls.TrustedCAFile)
	}
	return flags
}

// RunEtcd starts a server that ends with the test, and gives a client that records what is asked, which some tests count.
func RunEtcd(t T, changes ...func(*embed.Config)) *kubernetes.Client {
	t.Helper()
	config := newConfig(t)
	for _, change := range changes {
		change(config)
	}
	start(t, config)

	tls, err := config.ClientTLSInfo.ClientConfig()
	if err != nil {
		t.Fatal(err)
	}
	client, err := kubernetes.New(clientv3.Config{
		Endpoints:   []string{config.ListenClientUrls[0].String()},
		TLS:         tls,
		DialTimeout: startMax,
		Logger:      zaptest.NewLogger(t, zaptest.Level(zapcore.ErrorLevel)),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = client.Close() })
	ctx, cancel := context.WithTimeout(t.Context(), startMax)
	defer cancel()
	if _, err := client.KV.Get(ctx, "health"); err != nil {
		t.Fatalf("the server does not serve: %v", err)
	}
	recorder := storagetesting.NewKubernetesRecorder(client.Kubernetes)
	client.KV, client.Kubernetes = storagetesting.NewKVRecorder(client.KV, recorder), recorder
	return client
}

// start returns once the server listens.
func start(t testing.TB, config *embed.Config) {
	t.Helper()
	log, err := os.Create(config.Dir + ".log")
	if err != nil {
		t.Fatal(err)
	}
	server := exec.Command(os.Getenv("DAYMARK_BIN"), flags(config)...)
	server.Stdout, server.Stderr = log, log
	// A run that is broken off cleans nothing up.
	server.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := server.Start(); err != nil {
		t.Fatalf("DAYMARK_BIN: %v", err)
	}
	// Read by who runs the tests: it proves that this file is where Kubernetes' tests look for a server.
	t.Logf("started %v", server)
	ended := make(chan error, 1)
	go func() { ended <- server.Wait() }()
	t.Cleanup(func() {
		_ = server.Process.Kill()
		<-ended
		_ = log.Close()
		if said, err := os.ReadFile(log.Name()); t.Failed() && err == nil {
			t.Logf("the server's log:\n%s", said)
		}
	})
	for deadline := time.Now().Add(startMax); time.Now().Before(deadline); time.Sleep(3 * time.Millisecond) {
		if connection, err := net.Dial("tcp", config.ListenClientUrls[0].Host); err == nil {
			_ = connection.Close()
			return
		}
		select {
		case err := <-ended:
			ended <- err
			t.Fatalf("the server ended instead of starting: %v", err)
		default:
		}
	}
	t.Fatalf("the server does not listen after %v", startMax)
}
