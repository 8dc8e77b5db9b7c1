// Command peers puts one load on the leader of one cluster, with the store's usual Go client, and prints the result as JSON.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// The callers share this many clients.
	connections = 4
	// Each caller has this many keys of its own.
	keysPerCaller = 20
	// Calls in this time after the start are not counted, because they open connections.
	warmUp = 50 * time.Millisecond
)

var (
	background = context.Background()
	value      = strings.Repeat("v", 256)
)

// A client calls the leader. A write is synced on a majority, and a read is as consistent as the store allows.
type client interface {
	write(key string) error
	read(key string) error
}

// A dialler connects to one node. It returns errFollower unless that node leads.
type dialler func(address string) (client, error)

var errFollower = errors.New("the node is not the leader")

var diallers = map[string]dialler{
	"etcd": dialEtcd, "zookeeper": dialZooKeeper, "nats": dialNats, "consul": dialConsul, "redis": dialRedis,
}

type result struct {
	PerSecond float64 `json:"per_second"`
	// Calls includes those of the warm-up, because the servers' CPU time does too.
	Calls int64 `json:"calls"`
}

func main() {
	api := flag.String("api", "etcd", "etcd, zookeeper, nats, consul or redis")
	load := flag.String("load", "write", "fill, write, read, or event (only with etcd's API)")
	callers := flag.Int("callers", 1, "number of callers, each of which waits for its answer")
	duration := flag.Duration("duration", time.Second, "length of the measurement")
	flag.Parse()
	dial, isKnown := diallers[*api]
	if !isKnown {
		log.Fatalf("unknown API %q", *api)
	}
	clients, follower := dialLeader(dial, flag.Args())
	call := func(caller int, key string) error { return clients[caller%connections].write(key) }
	switch *load {
	case "write":
	case "read":
		call = func(caller int, key string) error { return clients[caller%connections].read(key) }
	case "event":
		call = writeAndAwaitEvent(clients[0], follower)
	case "fill":
		together(*callers, func(caller int) {
			for number := range keysPerCaller {
				check(call(caller, key(caller, number)))
			}
		})
		return
	default:
		log.Fatalf("unknown load %q", *load)
	}
	check(json.NewEncoder(os.Stdout).Encode(measure(call, *callers, *duration)))
}

// dialLeader waits for a leader, and returns its clients and the address of another node.
func dialLeader(dial dialler, addresses []string) (clients []client, other string) {
	deadline := time.Now().Add(2 * time.Minute)
	for index := 0; len(clients) < connections; {
		if connected, err := dial(addresses[index]); err == nil {
			clients, other = append(clients, connected), addresses[(index+1)%len(addresses)]
		} else if time.Now().After(deadline) {
			log.Fatalf("found no leader: %v", err)
		} else {
			clients, index = nil, (index+1)%len(addresses)
			time.Sleep(10 * time.Millisecond)
		}
	}
	return clients, other
}

func measure(call func(caller int, key string) error, callers int, duration time.Duration) result {
	var calls atomic.Int64
	var isOver atomic.Bool
	var perSecond float64
	go func() {
		time.Sleep(warmUp)
		began, before := time.Now(), calls.Load()
		time.Sleep(duration)
		perSecond = float64(calls.Load()-before) / time.Since(began).Seconds()
		isOver.Store(true)
	}()
	together(callers, func(caller int) {
		for number := 0; !isOver.Load(); number++ {
			check(call(caller, key(caller, number)))
			calls.Add(1)
		}
	})
	return result{perSecond, calls.Load()}
}

func together(callers int, run func(caller int)) {
	var running sync.WaitGroup
	for caller := range callers {
		running.Go(func() { run(caller) })
	}
	running.Wait()
}

func key(caller, number int) string {
	return fmt.Sprintf("key-%d-%d", caller, number%keysPerCaller)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
