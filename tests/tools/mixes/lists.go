// Unpaginated lists of the range, in each form that the API has.
package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
)

type lister func(*clientv3.Client) (*pb.RangeResponse, error)

var wholeRange = &pb.RangeRequest{Key: []byte(prefix), RangeEnd: []byte(marker)}

// lists makes as many lists at once as add up to about totalBytes, and checks them.
func (l *load) lists(totalBytes int, list lister) error {
	count := min(150, l.atOnce, 1+totalBytes/l.keys/max(l.valueBytes, 700))
	return l.each(count, count, func(client *clientv3.Client, _ int) error {
		listed, err := list(client)
		if err != nil {
			return err
		}
		revision := clientv3.WithRev(listed.GetHeader().GetRevision())
		counted, err := client.Get(l.ctx, prefix, clientv3.WithRange(marker), clientv3.WithCountOnly(), revision)
		if err != nil {
			return err
		}
		if len(listed.Kvs) != int(counted.Count) || listed.Count != counted.Count {
			return fmt.Errorf("%w: a list of %d keys has %d, and counts %d", errBroken, counted.Count, len(listed.Kvs), listed.Count)
		}
		for at := 1; at < len(listed.Kvs); at++ {
			if bytes.Compare(listed.Kvs[at-1].Key, listed.Kvs[at].Key) >= 0 {
				return fmt.Errorf("%w: a list has %s out of order", errBroken, listed.Kvs[at].Key)
			}
		}
		return l.check(listed.Kvs...)
	})
}

// plainList avoids the client library, which would retry a failed list.
func (l *load) plainList(client *clientv3.Client) (*pb.RangeResponse, error) {
	return pb.NewKVClient(client.ActiveConnection()).Range(l.ctx, wholeRange, grpc.MaxCallRecvMsgSize(math.MaxInt32))
}

func (l *load) streamList(client *clientv3.Client) (*pb.RangeResponse, error) {
	stream, err := pb.NewKVClient(client.ActiveConnection()).RangeStream(l.ctx, wholeRange, grpc.MaxCallRecvMsgSize(math.MaxInt32))
	if err != nil {
		return nil, err
	}
	listed := &pb.RangeResponse{}
	for {
		chunk, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return listed, nil
		}
		if err != nil {
			return nil, err
		}
		proto.Merge(listed, chunk.RangeResponse)
	}
}

// txnList lists in a transaction, after another operation.
func (l *load) txnList(first clientv3.Op) lister {
	return func(client *clientv3.Client) (*pb.RangeResponse, error) {
		response, err := client.Txn(l.ctx).Then(first, clientv3.OpGet(prefix, clientv3.WithRange(marker))).Commit()
		if err != nil {
			return nil, err
		}
		return response.Responses[1].GetResponseRange(), nil
	}
}

func (l *load) jsonList(*clientv3.Client) (*pb.RangeResponse, error) {
	body, _ := json.Marshal(wholeRange)
	request, err := http.NewRequestWithContext(l.ctx, http.MethodPost, l.leader.url+"/v3/kv/range", bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	if l.inTenant {
		request.Header.Set("daymark-tenant", ordinaryTenant)
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if body, err = io.ReadAll(response.Body); err != nil {
		return nil, err
	}
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %s", response.Status, body)
	}
	listed := &pb.RangeResponse{}
	return listed, protojson.Unmarshal(body, listed)
}
