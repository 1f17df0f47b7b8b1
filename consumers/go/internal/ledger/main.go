// Command ledger is the Go consumer that harness/models/losses.py runs. Like "consumer ledger" in tests/examples, it
// appends each event of jobs/ to the key "ledger", and prints LOST and recovers after a loss. It waits while the file
// HOLD exists, and exits after BATCHES batches unless that is 0. Usage: ledger ENDPOINTS HOLD BATCHES
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"daymark/bookmarks"
)

func main() {
	client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(os.Args[1], ",")})
	if err != nil {
		log.Fatal(err)
	}
	batchesLeft, _ := strconv.Atoi(os.Args[3])
	add := func(ctx context.Context, batch *bookmarks.Batch) error {
		for _, err := os.Stat(os.Args[2]); err == nil; _, err = os.Stat(os.Args[2]) {
			fmt.Println("HELD")
			time.Sleep(50 * time.Millisecond)
		}
		stored, err := client.Get(ctx, "ledger")
		if err != nil {
			return err
		}
		var ledger []byte
		for _, pair := range stored.Kvs {
			ledger = pair.Value
		}
		for _, event := range batch.Events {
			kind := event.Type.String()
			if batch.Listed {
				kind = "LIST"
			}
			ledger = fmt.Appendf(ledger, "%s %s %s\n", kind, event.Kv.Key, event.Kv.Value)
		}
		if err := batch.Commit(ctx, clientv3.OpPut("ledger", string(ledger))); err != nil {
			return err
		}
		if batchesLeft--; batchesLeft == 0 {
			os.Exit(0)
		}
		return nil
	}
	for {
		err := bookmarks.Consume(context.Background(), client, "ledger", "jobs/", add)
		if errors.Is(err, bookmarks.ErrLost) {
			fmt.Println("LOST", err)
			err = bookmarks.Recover(context.Background(), client, "ledger", clientv3.OpDelete("ledger"))
		}
		if err != nil {
			log.Fatal(err)
		}
	}
}
