// Counts through go-redis in Sentinel mode, and prints each acknowledged count until it is killed.
//
// usage: sentinel SENTINEL,... MASTER-NAME USER PASSWORD
package main

import (
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"
)

func main() {
	kv := redis.NewFailoverClient(&redis.FailoverOptions{
		SentinelAddrs: strings.Split(os.Args[1], ","),
		MasterName:    os.Args[2],
		Username:      os.Args[3],
		Password:      os.Args[4],
	})
	for range time.Tick(10 * time.Millisecond) {
		if count, err := kv.Incr(context.Background(), "go-redis").Result(); err == nil {
			fmt.Println(count)
		} else {
			fmt.Println("error:", err)
		}
	}
}
