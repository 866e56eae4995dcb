import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewPartitionReassignment;
import org.apache.kafka.common.TopicPartition;

/** Moves the replicas of the topic "data" from broker 1 to broker 4, once a line arrives on standard input. */
public class Reassign {
    public static void main(String[] arguments) throws Exception {
        var moves = new HashMap<TopicPartition, Optional<NewPartitionReassignment>>();
        for (int partition = 0; partition < Integer.parseInt(arguments[1]); partition++) {
            var replicas = new ArrayList<>(List.of(4, 2, 3));
            Collections.rotate(replicas, -partition);
            moves.put(new TopicPartition("data", partition), Optional.of(new NewPartitionReassignment(replicas)));
        }
        try (var admin = Admin.create(Map.of("bootstrap.servers", arguments[0]))) {
            admin.listPartitionReassignments().reassignments().get();
            System.out.println("ready");
            System.in.read();
            admin.alterPartitionReassignments(moves).all().get();
            while (!admin.listPartitionReassignments().reassignments().get().isEmpty()) {
                Thread.sleep(100);
            }
            System.out.println("done");
        }
    }
}
