// Command tally is the Go consumer that harness/models/consumers.py runs. Like "consumer feed" in tests/examples, it adds
// each event of jobs/ to the tally in tally/NAME, and exits with 3 after a loss. Usage: tally ENDPOINTS NAME
package main

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"daymark/bookmarks"
)

func main() {
	// Without keepalives, so that only Consume can notice a hung member.
	client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(os.Args[1], ",")})
	if err != nil {
		log.Fatal(err)
	}
	key := "tally/" + os.Args[2]
	add := func(ctx context.Context, batch *bookmarks.Batch) error {
		tally := read(ctx, client, key)
		for _, event := range batch.Events {
			hash := sha256.Sum256(fmt.Appendf(nil, "%s %d %s", event.Kv.Key, event.Kv.ModRevision, event.Kv.Value))
			tally[0]++
			tally[1] += binary.BigEndian.Uint32(hash[:])
		}
		return batch.Commit(ctx, clientv3.OpPut(key, fmt.Sprintf("[%d,%d]", tally[0], tally[1])))
	}
	err = bookmarks.Consume(context.Background(), client, os.Args[2], "jobs/", add)
	if errors.Is(err, bookmarks.ErrLost) {
		os.Exit(3)
	}
	log.Fatal(err)
}

// read waits out outages.
func read(ctx context.Context, client *clientv3.Client, key string) (tally [2]uint32) {
	for ; ; time.Sleep(100 * time.Millisecond) {
		attempt, cancel := context.WithTimeout(ctx, 3*time.Second)
		stored, err := client.Get(attempt, key)
		cancel()
		if err != nil {
			continue
		}
		for _, pair := range stored.Kvs {
			if err := json.Unmarshal(pair.Value, &tally); err != nil {
				log.Fatal(err)
			}
		}
		return tally
	}
}
