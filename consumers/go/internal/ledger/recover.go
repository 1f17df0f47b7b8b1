//go:build !released

package main

import (
	"context"

	clientv3 "go.etcd.io/etcd/client/v3"

	"daymark/bookmarks"
)

func beginAgain(ctx context.Context, client *clientv3.Client) error {
	return bookmarks.Recover(ctx, client, "ledger", clientv3.OpDelete("ledger"))
}
