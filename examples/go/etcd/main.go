// Holds a lock and watches a prefix with etcd's client, and carries on when a node dies or freezes.
//
// usage: go run . HOST:PORT,HOST:PORT,... LOCK-NAME PREFIX
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	// grpc-go raises a shorter interval to 10 s.
	pingInterval = 10 * time.Second
	pingTimeout  = 2 * time.Second
	// The client renews a lease after a third of its TTL. The rest must cover a failed ping and an election.
	leaseTTLSeconds = 30
)

// holdLock waits for the lock and holds it. It returns an error when the lease ends.
func holdLock(ctx context.Context, client *clientv3.Client, name string) error {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(leaseTTLSeconds), concurrency.WithContext(ctx))
	if err != nil {
		return err
	}
	lock := concurrency.NewMutex(session, name)
	if err := lock.Lock(session.Ctx()); err != nil {
		return err
	}
	// The lease can expire before this program notices, so make each protected write conditional on the lock.
	result, err := client.Txn(session.Ctx()).If(lock.IsOwner()).Then(clientv3.OpPut(name+"-holder", lock.Key())).Commit()
	if err != nil {
		return err
	}
	if result.Succeeded {
		fmt.Println("locked", lock.Key())
		<-session.Done()
	}
	return errors.New("the lock was lost")
}

// watch reports the keys under the prefix, and then each change once and in order.
func watch(ctx context.Context, client *clientv3.Client, prefix string) error {
	for {
		listing, err := client.Get(ctx, prefix, clientv3.WithPrefix())
		if err != nil {
			return err
		}
		words := []string{"listed"}
		for _, pair := range listing.Kvs {
			words = append(words, string(pair.Key))
		}
		fmt.Println(strings.Join(words, " "))

		// The client resumes the watch on another node by itself. If the changes that it missed were compacted, the
		// channel closes and the loop lists again.
		for response := range client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(listing.Header.Revision+1)) {
			if err := response.Err(); err != nil && response.CompactRevision == 0 {
				return err
			}
			for _, event := range response.Events {
				fmt.Println(strings.ToLower(event.Type.String()), string(event.Kv.Key), "at revision", event.Kv.ModRevision)
			}
		}
	}
}

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: go run . HOST:PORT,HOST:PORT,... LOCK-NAME PREFIX")
	}
	client, err := clientv3.New(clientv3.Config{
		Endpoints: strings.Split(os.Args[1], ","),
		// Without keepalive, the client never leaves a frozen node.
		DialKeepAliveTime:    pingInterval,
		DialKeepAliveTimeout: pingTimeout,
	})
	if err != nil {
		log.Fatal(err)
	}
	ctx := context.Background()
	go func() { log.Fatal("cannot hold the lock: ", holdLock(ctx, client, os.Args[2])) }()
	log.Fatal("cannot watch: ", watch(ctx, client, os.Args[3]))
}
