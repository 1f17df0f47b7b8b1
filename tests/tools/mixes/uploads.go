// A client that uploads large values over a slow link.
package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

// The suffix of a step during which the uploads are under way.
const besideUploads = "+uploads"

// A slowLink sends 8 Mbit/s until fast is closed.
type slowLink struct {
	net.Conn
	fast <-chan struct{}
}

func (s slowLink) Write(data []byte) (int, error) {
	select {
	case <-s.fast:
	case <-time.After(time.Duration(len(data)) * time.Microsecond):
	}
	return s.Conn.Write(data)
}

// startUploads begins puts that would take a minute. The function that it returns lets them finish at full speed.
func (l *load) startUploads() func() error {
	fast, uploaded := make(chan struct{}), make(chan error)
	slow := l.connect(l.leader, grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		connection, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		return slowLink{connection, fast}, err
	}))
	value := newValue(1_000_000)
	go func() {
		uploaded <- l.each(60, 60, func(_ *clientv3.Client, n int) error {
			_, err := slow.Put(l.ctx, fmt.Sprint("uploads/", n), value)
			return err
		})
	}()
	// The link takes a second for the first frame of each put.
	time.Sleep(1200 * time.Millisecond)
	// The step has not begun, so only the uploads can delay this put.
	ctx, cancel := context.WithTimeout(l.ctx, 5*time.Second)
	defer cancel()
	_, err := l.clients[0].Put(ctx, "uploads/other", value)
	if err != nil {
		err = fmt.Errorf("%w: another client's put fails: %w", errBroken, err)
	}
	patience := time.AfterFunc(30*time.Second, func() { close(fast) })
	return func() error {
		if patience.Stop() {
			close(fast)
		} else {
			err = errors.Join(err, errors.New("the step takes over 30 s beside the uploads"))
		}
		return errors.Join(err, <-uploaded)
	}
}
