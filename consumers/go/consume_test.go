package bookmarks

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"daymark/bookmarks/daymarkpb"
)

var errStop = errors.New("the handler fails")

// fixture is a consumer whose name and prefix are those of its test.
type fixture struct {
	*testing.T
	client *clientv3.Client
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// setUp needs a new member, which `./test.sh --system clients::go_bookmarks` starts.
func setUp(t *testing.T) fixture {
	endpoint := os.Getenv("DAYMARK_TEST_ENDPOINT")
	if endpoint == "" {
		t.Fatal("set DAYMARK_TEST_ENDPOINT to an empty member")
	}
	client := must(clientv3.New(clientv3.Config{Endpoints: []string{endpoint}}))
	t.Cleanup(func() { client.Close() })
	return fixture{t, client}
}

func (f fixture) put(key, value string) int64 {
	return must(f.client.Put(f.Context(), f.Name()+"/"+key, value)).Header.Revision
}

func (f fixture) consume(handle Handler) error {
	ctx, cancel := context.WithTimeout(f.Context(), time.Minute)
	defer cancel()
	return Consume(ctx, f.client, f.Name(), f.Name()+"/", handle)
}

// expect commits batches until it has as many values as it wants. A listed value has a star.
func (f fixture) expect(want ...string) {
	f.Helper()
	var got []string
	err := f.consume(func(ctx context.Context, batch *Batch) error {
		for _, event := range batch.Events {
			got = append(got, string(event.Kv.Value)+map[bool]string{true: "*"}[batch.Listed])
		}
		if len(got) < len(want) {
			return nil
		}
		return errors.Join(batch.Commit(ctx), errStop)
	})
	if !errors.Is(err, errStop) || !slices.Equal(got, want) {
		f.Fatalf("got %q and %v, want %q", got, err, want)
	}
}

func (f fixture) expectError(want error) {
	f.Helper()
	if err := f.consume(func(context.Context, *Batch) error { return errStop }); !errors.Is(err, want) {
		f.Fatalf("got %v, want %v", err, want)
	}
}

func TestListResumesAfterCompaction(t *testing.T) {
	f := setUp(t)
	var listed []string
	for number := range 400 {
		key := fmt.Sprintf("%03d", number)
		f.put(key, key)
		listed = append(listed, key+"*")
	}
	f.expect(listed[:32]...)
	f.put("032", "early")
	f.expect(listed[32:64]...)
	must(f.client.Compact(t.Context(), f.put("064", "late")))
	f.expect(append(listed[65:], "early", "late")...)
}

func TestFailedBatchIsRepeated(t *testing.T) {
	f := setUp(t)
	f.put("a", "0")
	f.expectError(errStop)
	f.expect("0*")
	f.put("a", "1")
	f.put("a", "2")
	f.expectError(errStop)
	f.expect("1")
	f.expect("2")
}

func TestOwnTransactionDecides(t *testing.T) {
	f := setUp(t)
	f.put("a", "first")
	var got []string
	err := f.consume(func(ctx context.Context, batch *Batch) error {
		if got = append(got, string(batch.Events[0].Kv.Value)); len(got) == 3 {
			return errStop
		}
		guard, done := batch.Checkpoint()
		isReady := clientv3.Compare(clientv3.Version(t.Name()+"/b"), ">", 0)
		must(f.client.Txn(ctx).If(guard, isReady).Then(done).Else(clientv3.OpPut(t.Name()+"/b", "second")).Commit())
		return nil
	})
	if !errors.Is(err, errStop) || !slices.Equal(got, []string{"first", "first", "second"}) {
		t.Fatal(got, err)
	}
}

func TestLossIsReportedUntilDelete(t *testing.T) {
	f := setUp(t)
	stub := daymarkpb.NewBookmarksClient(f.client.ActiveConnection())
	create := &daymarkpb.CreateRequest{
		Name: t.Name(), Key: []byte(t.Name() + "/"), RangeEnd: []byte(t.Name() + "0"), MaxLag: &daymarkpb.Lag{Revisions: 1},
	}
	f.put("a", "0")
	must(stub.Create(t.Context(), create))
	f.expect("0*")
	f.put("a", "1")
	f.put("a", "2")
	f.expectError(ErrLost)
	must(stub.Create(t.Context(), create))
	f.expectError(ErrLost)
	must(stub.Delete(t.Context(), &daymarkpb.DeleteRequest{Name: t.Name()}))
	f.expectError(ErrLost)
	must(0, Delete(t.Context(), f.client, t.Name()))
	f.expect("2*")
}

func TestMistakesAreErrors(t *testing.T) {
	f := setUp(t)
	f.put("a", "")
	check := func(err error, want string) {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
	check(f.consume(func(ctx context.Context, batch *Batch) error {
		return errors.Join(batch.Commit(ctx), batch.Commit(ctx))
	}), "only once")
	check(Consume(t.Context(), f.client, t.Name(), "", nil), "another range")
	check(Consume(t.Context(), f.client, "", "", nil), "needs a name")
	must(f.client.Put(t.Context(), positionsPrefix+t.Name(), "[1]"))
	check(f.consume(nil), "not a position")
	f.client.Close()
	check(f.consume(nil), "client is closed")
}

func (f fixture) stub() daymarkpb.BookmarksClient {
	return daymarkpb.NewBookmarksClient(f.client.ActiveConnection())
}

func (f fixture) acknowledge(revision int64) {
	must(f.stub().Advance(f.Context(), &daymarkpb.AdvanceRequest{Name: f.Name(), Revision: revision}))
}

// putMany writes count keys in one revision.
func (f fixture) putMany(count int, value string) {
	var puts []clientv3.Op
	for number := range count {
		puts = append(puts, clientv3.OpPut(fmt.Sprint(f.Name(), "/", number), value))
	}
	must(f.client.Txn(f.Context()).Then(puts...).Commit())
}

func TestForeignAcknowledgementIsALoss(t *testing.T) {
	f := setUp(t)
	f.put("a", "0")
	f.expect("0*")
	f.acknowledge(f.put("a", "missed"))
	f.put("a", "later")
	f.expectError(ErrLost)
	if err := f.consume(nil); !strings.Contains(err.Error(), "bookmarks.Recover") {
		t.Fatal(err)
	}
}

func TestForeignAcknowledgementWithinRevision(t *testing.T) {
	f := setUp(t)
	f.put("a", "0")
	f.expect("0*")
	f.putMany(40, "1")
	f.expect(slices.Repeat([]string{"1"}, 32)...)
	f.acknowledge(must(f.client.Get(t.Context(), "any")).Header.Revision)
	f.put("a", "later")
	f.expectError(ErrLost)
}

func TestForeignAcknowledgementWithinCompactedRevision(t *testing.T) {
	f := setUp(t)
	f.put("a", "0")
	f.expect("0*")
	f.putMany(40, "1")
	f.expect(slices.Repeat([]string{"1"}, 32)...)
	f.acknowledge(must(f.client.Get(t.Context(), "any")).Header.Revision)
	must(f.client.Compact(t.Context(), f.put("a", "later")))
	f.expectError(ErrLost)
}

func TestForeignAcknowledgementDuringList(t *testing.T) {
	f := setUp(t)
	f.putMany(40, "")
	f.expect(slices.Repeat([]string{"*"}, 32)...)
	f.acknowledge(f.put("0", "missed"))
	f.expectError(ErrLost)
}

func TestForeignAcknowledgementOfDeletes(t *testing.T) {
	f := setUp(t)
	f.putMany(40, "0")
	f.expect(slices.Repeat([]string{"0*"}, 40)...)
	deleted := must(f.client.Delete(t.Context(), t.Name()+"/", clientv3.WithPrefix())).Header.Revision
	f.expect(slices.Repeat([]string{""}, 32)...)
	f.acknowledge(deleted)
	f.expectError(ErrLost)
}

func TestForeignAcknowledgementAfterFailedList(t *testing.T) {
	f := setUp(t)
	f.put("a", "0")
	f.expectError(errStop)
	f.acknowledge(must(f.client.Delete(t.Context(), t.Name()+"/a")).Header.Revision)
	f.put("b", "0")
	f.expectError(ErrLost)
}

func TestHarmlessAcknowledgementDuringList(t *testing.T) {
	f := setUp(t)
	f.putMany(40, "")
	f.expect(slices.Repeat([]string{"*"}, 32)...)
	f.acknowledge(must(f.client.Put(t.Context(), "other", "")).Header.Revision)
	f.expect(slices.Repeat([]string{"*"}, 8)...)
}

func TestRecoveryLeavesTheNewConsumerAlone(t *testing.T) {
	for _, name := range []string{"Recover", "Delete"} {
		t.Run(name, func(t *testing.T) {
			f := setUp(t)
			late := setUp(t)
			recovered := t.Name() + " recovered"
			recoverAt := func(f fixture) {
				if name == "Delete" {
					must(0, Delete(t.Context(), f.client, t.Name()))
				} else {
					must(0, Recover(t.Context(), f.client, t.Name(), clientv3.OpPut(recovered, "")))
				}
			}
			f.put("a", "0")
			f.expect("0*")
			f.acknowledge(f.put("a", "1"))
			f.expectError(ErrLost)
			late.expectError(ErrLost)
			recoverAt(f)
			f.expect("1*")
			recoverAt(late)
			f.put("a", "2")
			late.expect("2")
			if name == "Recover" && must(f.client.Get(t.Context(), recovered)).Kvs[0].Version != 1 {
				t.Fatal("both replicas have executed their writes")
			}
		})
	}
}

func TestFullQuotaIsWaitedOut(t *testing.T) {
	f := setUp(t)
	member := must(f.client.Put(t.Context(), t.Name()+"/a", "")).Header.MemberId
	alarm := func(action etcdserverpb.AlarmRequest_AlarmAction) {
		request := &etcdserverpb.AlarmRequest{Action: action, MemberID: member, Alarm: etcdserverpb.AlarmType_NOSPACE}
		must(etcdserverpb.NewMaintenanceClient(f.client.ActiveConnection()).Alarm(t.Context(), request))
	}
	disarmed := make(chan struct{})
	err := f.consume(func(ctx context.Context, batch *Batch) error {
		alarm(etcdserverpb.AlarmRequest_ACTIVATE)
		time.AfterFunc(time.Second, func() {
			alarm(etcdserverpb.AlarmRequest_DEACTIVATE)
			close(disarmed)
		})
		return cmp.Or(batch.Commit(ctx), errStop)
	})
	<-disarmed
	if !errors.Is(err, errStop) {
		t.Fatal(err)
	}
}

func TestAcknowledgedPositionsAreNoLoss(t *testing.T) {
	f := setUp(t)
	put := func() int64 { return must(f.client.Put(t.Context(), ".a", "")).Header.Revision }
	for _, want := range []error{errStop, errStop, ErrLost} {
		if want == ErrLost {
			f.acknowledge(put())
			must(f.client.Put(t.Context(), ".b", ""))
		} else {
			put()
		}
		err := Consume(t.Context(), f.client, t.Name(), ".", func(ctx context.Context, batch *Batch) error {
			return errors.Join(batch.Commit(ctx), errStop)
		})
		if !errors.Is(err, want) {
			t.Fatalf("got %v, want %v", err, want)
		}
		f.acknowledge(f.put("other", ""))
	}
}

func TestBatchesShrinkUntilTheyFit(t *testing.T) {
	for _, c := range []struct{ keys, bytes, copies int }{{20, 60_000, 2}, {4, 60_000, 7}, {4, 60_000, 10}, {32, 1, 5}} {
		t.Run(fmt.Sprint(c.copies), func(t *testing.T) {
			f := setUp(t)
			f.putMany(c.keys, strings.Repeat("v", c.bytes))
			handled := 0
			err := f.consume(func(ctx context.Context, batch *Batch) error {
				var puts []clientv3.Op
				for number := range c.copies * len(batch.Events) {
					puts = append(puts, clientv3.OpPut(fmt.Sprint("copies/", number), string(batch.Events[0].Kv.Value)))
				}
				if err := batch.Commit(ctx, puts...); err != nil {
					return err
				}
				switch handled += len(batch.Events); handled {
				case c.keys:
					f.putMany(c.keys, strings.Repeat("w", c.bytes))
				case 2 * c.keys:
					return errStop
				}
				return nil
			})
			if !errors.Is(err, errStop) {
				t.Fatal(err)
			}
		})
	}
}

func TestTimeoutOfHandlerIsRetried(t *testing.T) {
	f := setUp(t)
	f.put("a", "")
	next := context.DeadlineExceeded
	err := f.consume(func(context.Context, *Batch) (err error) {
		err, next = next, errStop
		return err
	})
	if !errors.Is(err, errStop) {
		t.Fatal(err)
	}
}

func TestWholeRevisionsAreAcknowledgedAtExit(t *testing.T) {
	f := setUp(t)
	f.put("a", "0")
	f.expect("0*")
	f.putMany(33, "1")
	f.expect(slices.Repeat([]string{"1"}, 32)...)
	f.expect("1")
	found := must(f.stub().List(t.Context(), &daymarkpb.ListRequest{Name: t.Name()}))
	if lag := found.Bookmarks[0].Lag; lag.Revisions != 0 {
		t.Fatal(lag)
	}
}
