// Reads a topic with kafka-go from an offset until it receives the key "end". Prints the offsets and keys.
package main

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"time"

	kafka "github.com/segmentio/kafka-go"
)

func main() {
	reader := kafka.NewReader(kafka.ReaderConfig{Brokers: os.Args[1:2], Topic: os.Args[2], MaxWait: time.Second})
	start, _ := strconv.ParseInt(os.Args[3], 10, 64)
	reader.SetOffset(start)
	for {
		message, err := reader.ReadMessage(context.Background())
		if err != nil {
			panic(err)
		}
		if string(message.Key) == "end" {
			return
		}
		fmt.Println(message.Offset, string(message.Key))
	}
}
