// Command mirror is the client of the mirror's tests, on one cluster. It exits with 1 at the first wrong response.
//
//	mirror [-keyspace NAME] PD_ADDRESSES ACTION [ARGUMENT...]
//
// These actions run until SIGTERM. They print the requests that fail, and append a line to JOURNAL for each other one:
//
//	transfer JOURNAL         transfers money with every kind of commit
//	audit JOURNAL            reads all accounts, and checks their total
//	raw-write JOURNAL        puts raw keys with and without a TTL, and deletes them
//
// The others print "ok":
//
//	open                     creates the accounts, in a region for each branch
//	check JOURNAL...         checks that each acknowledged transfer has its record, and that the records explain the balances
//	raw-check JOURNAL...     checks the values and TTLs of the raw keys
//	fill                     writes spare keys, and under API V2 raw ones too
//	delete-range             removes those with range deletes
//	count KEYS               checks how many of each kind there are
//	destroy-table ID         removes the data of a dropped table, as TiDB's GC worker does
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"basalt/tests/interop/client-go/internal/check"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/pingcap/log"
	"github.com/tikv/client-go/v2/config"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
)

const (
	workers = 4
	// pause leaves a small machine time for the mirror.
	pause          = 20 * time.Millisecond
	requestTimeout = 20 * time.Second
)

// clients are those of one cluster. Under API V1, a cluster has either kind of keys, and so only one is set.
type clients struct {
	txn *txnkv.Client
	raw *rawkv.Client
}

func connect(pd []string, keyspace string, isRaw bool) (c clients) {
	var err error
	if keyspace == "" && isRaw {
		c.raw, err = rawkv.NewClientWithOpts(context.Background(), pd)
	} else if keyspace == "" {
		c.txn, err = txnkv.NewClient(pd)
	} else {
		c.raw, err = rawkv.NewClientWithOpts(context.Background(), pd, rawkv.WithAPIVersion(kvrpcpb.APIVersion_V2), rawkv.WithKeyspace(keyspace))
		check.Must(err, "a raw client")
		c.txn, err = txnkv.NewClient(pd, txnkv.WithAPIVersion(kvrpcpb.APIVersion_V2), txnkv.WithKeyspace(keyspace))
	}
	check.Must(err, "a client")
	return c
}

func main() {
	keyspace := flag.String("keyspace", "", "use API V2, and this keyspace")
	tls := flag.String("tls", "", "the files of a CA, a certificate and its key, separated by commas")
	flag.Parse()
	if files := strings.Split(*tls, ","); len(files) == 3 {
		config.UpdateGlobal(func(c *config.Config) { c.Security = config.NewSecurity(files[0], files[1], files[2], nil) })
	}
	if flag.NArg() < 2 {
		check.Fail("usage: mirror [-keyspace NAME] [-tls FILES] PD_ADDRESSES ACTION [ARGUMENT...]")
	}
	// The etcd client inside client-go logs each retry to stderr.
	os.Setenv("ETCD_CLIENT_DEBUG", "error")
	logger, properties, err := log.InitLogger(&log.Config{Level: "error"})
	check.Must(err, "a logger")
	log.ReplaceGlobals(logger, properties)

	ctx, action := context.Background(), flag.Arg(1)
	c := connect(strings.Split(flag.Arg(0), ","), *keyspace, strings.HasPrefix(action, "raw-"))
	number := func() int {
		number, err := strconv.Atoi(flag.Arg(2))
		check.Must(err, "the argument")
		return number
	}
	switch action {
	case "transfer":
		journal := openJournal(flag.Arg(2))
		repeat(workers, func(ctx context.Context, _ int) error { return c.transfer(ctx, journal) })
	case "audit":
		journal := openJournal(flag.Arg(2))
		repeat(1, func(ctx context.Context, _ int) error { return c.audit(ctx, journal) })
	case "raw-write":
		journal := openJournal(flag.Arg(2))
		repeat(workers, func(ctx context.Context, worker int) error { return c.writeRaw(ctx, worker, journal) })
	case "open":
		c.open(ctx)
	case "check":
		c.checkBank(ctx, flag.Args()[2:])
	case "raw-check":
		c.checkRaw(ctx, flag.Args()[2:])
	case "fill":
		c.fill(ctx)
	case "delete-range":
		c.deleteRange(ctx)
	case "count":
		c.count(ctx, number())
	case "destroy-table":
		c.destroyTable(ctx, number())
	default:
		check.Fail("unknown action %q", action)
	}
	fmt.Println("ok")
}

// repeat runs step in several workers until SIGTERM. The steps that have begun still finish.
func repeat(count int, step func(ctx context.Context, worker int) error) {
	running, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	var group sync.WaitGroup
	for worker := range count {
		group.Go(func() {
			for running.Err() == nil {
				// The context outlasts the step, or client-go would not release the locks of a failed transaction.
				ctx, cancel := context.WithCancel(context.Background())
				time.AfterFunc(requestTimeout, cancel)
				if err := step(ctx, worker); err != nil {
					fmt.Printf("%s failed: %.300v\n", time.Now().Format(time.StampMilli), err)
				}
				time.Sleep(pause)
			}
		})
	}
	group.Wait()
}
