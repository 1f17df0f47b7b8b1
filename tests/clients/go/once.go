// The stage "once": puts each of many new keys one time, with the client's own retries, while the caller makes faults.
// Environment: ENDPOINTS, and the least PUTS and SECONDS. It prints "sent" after them, waits for the end of its input,
// and compares what it was told with what is stored.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

const (
	connections = 4
	writers     = 2000
	// They keep the members' connections busy.
	readers = 100
)

type outcome int

const (
	acknowledged outcome = iota
	refused
	unknown
)

// stalling is a link on which each direction stands still now and then, for up to two seconds.
type stalling struct {
	net.Conn
	nextRead, nextWrite time.Time
}

func stall(next *time.Time) {
	if time.Now().After(*next) {
		if !next.IsZero() {
			time.Sleep(rand.N(2 * time.Second))
		}
		*next = time.Now().Add(rand.N(12 * time.Second))
	}
}

func (s *stalling) Read(bytes []byte) (int, error) {
	stall(&s.nextRead)
	return s.Conn.Read(bytes)
}

func (s *stalling) Write(bytes []byte) (int, error) {
	stall(&s.nextWrite)
	return s.Conn.Write(bytes)
}

func dialStalling(ctx context.Context, address string) (net.Conn, error) {
	conn, err := (&net.Dialer{}).DialContext(ctx, "tcp", address)
	return &stalling{Conn: conn}, err
}

func openAll(options ...grpc.DialOption) (*clientv3.Client, error) {
	endpoints := strings.Split(os.Getenv("ENDPOINTS"), ",")
	return clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop(), DialOptions: options})
}

// putOnce says what docs/reference/errors.md promises for the way in which the put has ended.
func putOnce(client *clientv3.Client, key string) outcome {
	ctx, cancel := context.WithTimeout(context.Background(), 300*time.Millisecond+rand.N(4*time.Second))
	defer cancel()
	// Both make refusals likely: large values fill the queues, and these callers do not wait for an election.
	size := 1024
	if rand.N(8) == 0 {
		size = 32 << 10
	}
	if rand.N(2) == 0 {
		ctx = clientv3.WithRequireLeader(ctx)
	}
	_, err := client.Put(ctx, key, strings.Repeat("v", size))
	switch {
	case err == nil:
		return acknowledged
	case errors.Is(err, rpctypes.ErrTooManyRequests), errors.Is(err, rpctypes.ErrNoLeader):
		return refused
	}
	return unknown
}

func send(putsMin int64, until time.Time) (map[string]outcome, error) {
	var clients []*clientv3.Client
	for range connections {
		client, err := openAll(grpc.WithContextDialer(dialStalling))
		if err != nil {
			return nil, err
		}
		defer client.Close()
		clients = append(clients, client)
	}
	var begun atomic.Int64
	var lock sync.Mutex
	var all sync.WaitGroup
	told := map[string]outcome{}
	goesOn := func() bool { return begun.Load() < putsMin || time.Now().Before(until) }
	for number := range writers {
		all.Go(func() {
			for goesOn() {
				key := fmt.Sprintf("once/%09d", begun.Add(1))
				ended := putOnce(clients[number%connections], key)
				lock.Lock()
				told[key] = ended
				lock.Unlock()
				if ended != acknowledged {
					time.Sleep(rand.N(time.Second))
				}
			}
		})
	}
	for number := range readers {
		all.Go(func() {
			for goesOn() {
				ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
				// It looks at 2,000 keys, and returns none.
				scan := []clientv3.OpOption{clientv3.WithRange("once/000002000"), clientv3.WithMinModRev(1 << 60)}
				_, _ = clients[number%connections].Get(ctx, "once/", append(scan, clientv3.WithSerializable())...)
				cancel()
				time.Sleep(rand.N(time.Second))
			}
		})
	}
	all.Wait()
	return told, nil
}

// versions returns how often each key was written.
func versions(ctx context.Context) (map[string]int64, error) {
	client, err := openAll()
	if err != nil {
		return nil, err
	}
	defer client.Close()
	found, from := map[string]int64{}, "once/"
	for {
		page, err := client.Get(ctx, from, clientv3.WithRange("once0"), clientv3.WithKeysOnly(), clientv3.WithLimit(20000))
		if err != nil {
			return nil, err
		}
		for _, kv := range page.Kvs {
			found[string(kv.Key)], from = kv.Version, string(kv.Key)+"\x00"
		}
		if !page.More {
			return found, nil
		}
	}
}

// once takes as long as its caller wants, so it has no use for the usual limit of a check.
func once(context.Context) error {
	puts, badPuts := strconv.ParseInt(os.Getenv("PUTS"), 10, 64)
	length, badLength := time.ParseDuration(os.Getenv("SECONDS") + "s")
	if err := errors.Join(badPuts, badLength); err != nil {
		return err
	}
	told, err := send(puts, time.Now().Add(length))
	if err != nil {
		return err
	}
	fmt.Println("sent")
	if _, err := io.Copy(io.Discard, os.Stdin); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	found, err := versions(ctx)
	if err != nil {
		return err
	}
	var counts [3]int
	var twice, refusedButWritten, lost int
	for key, ended := range told {
		counts[ended]++
		switch {
		case found[key] > 1:
			twice++
		case found[key] == 1 && ended == refused:
			refusedButWritten++
		case found[key] == 0 && ended == acknowledged:
			lost++
		}
	}
	fmt.Printf("%d puts: %d acknowledged, %d refused, %d unknown; %d written twice, %d refused but written, %d lost\n",
		len(told), counts[acknowledged], counts[refused], counts[unknown], twice, refusedButWritten, lost)
	if twice+refusedButWritten+lost > 0 || counts[acknowledged] < len(told)/20 {
		return errors.New("see the counts above")
	}
	return nil
}
