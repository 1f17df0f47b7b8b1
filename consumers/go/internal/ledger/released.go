//go:build released

package main

import (
	"context"

	clientv3 "go.etcd.io/etcd/client/v3"

	"daymark/bookmarks"
)

// beginAgain does what the guide of 0.6.0 says, whose module has no Recover.
func beginAgain(ctx context.Context, client *clientv3.Client) error {
	if _, err := client.Delete(ctx, "ledger"); err != nil {
		return err
	}
	return bookmarks.Delete(ctx, client, "ledger")
}
