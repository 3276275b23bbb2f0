import com.sun.jna.NativeLibrary;
import com.sun.net.httpserver.HttpServer;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.NetworkInterface;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.concurrent.Callable;

public class Server {
    public static void main(String[] arguments) throws Exception {
        var server = HttpServer.create(new InetSocketAddress(8080), 0);
        serve(server, "/uid", () -> NativeLibrary.getInstance("c").getFunction("getuid").invokeInt(new Object[0]));
        serve(server, "/maps", () -> Files.readString(Path.of("/proc/self/maps")));
        serve(server, "/heap", () -> Runtime.getRuntime().maxMemory() >> 20);
        serve(server, "/interface", () -> {
            var device = NetworkInterface.getByInetAddress(InetAddress.getLocalHost());
            return device.getName() + " " + device.getHardwareAddress().length;
        });
        server.start();
    }

    static void serve(HttpServer server, String path, Callable<Object> value) {
        server.createContext(path, exchange -> {
            try (exchange) {
                var body = value.call().toString().getBytes();
                exchange.sendResponseHeaders(200, body.length);
                exchange.getResponseBody().write(body);
            } catch (Throwable error) {
                error.printStackTrace();
            }
        });
    }
}
