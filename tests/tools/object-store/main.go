// An object store for the tests of backups: rclone's S3 server, in memory, over TLS. It checks signatures.
//
// Usage: store ADDRESS CERTIFICATE KEY. The bucket is "backups", the access key "backup", its secret "secret".
package main

import (
	"context"
	"log"
	"net/http"
	"os"
	"sync/atomic"

	"github.com/rclone/gofakes3"
	"github.com/rclone/gofakes3/s3mem"
)

// Answers every seventh request with an error that passes.
type moody struct {
	store    http.Handler
	requests atomic.Int64
}

func (m *moody) ServeHTTP(answer http.ResponseWriter, request *http.Request) {
	if m.requests.Add(1)%7 == 0 {
		http.Error(answer, "<Error><Code>SlowDown</Code></Error>", http.StatusServiceUnavailable)
		return
	}
	m.store.ServeHTTP(answer, request)
}

// Answers a listing in pages of three files.
type smallPages struct{ gofakes3.Backend }

func (b smallPages) ListBucket(ctx context.Context, name string, prefix *gofakes3.Prefix, page gofakes3.ListBucketPage) (*gofakes3.ObjectList, error) {
	page.MaxKeys = 3
	return b.Backend.ListBucket(ctx, name, prefix, page)
}

func main() {
	backend := s3mem.New()
	if err := backend.CreateBucket(context.Background(), "backups"); err != nil {
		log.Fatal(err)
	}
	store := gofakes3.New(smallPages{backend}, gofakes3.WithV4Auth(map[string]string{"backup": "secret"}))
	log.Fatal(http.ListenAndServeTLS(os.Args[1], os.Args[2], os.Args[3], &moody{store: store.Server()}))
}
