import java.io.IOException;
import javax.servlet.http.*;
import org.eclipse.jetty.http2.server.HTTP2CServerConnectionFactory;
import org.eclipse.jetty.server.*;
import org.eclipse.jetty.server.handler.AbstractHandler;

class JettyUpstream extends Upstream {
    public static void main(String[] arguments) throws Exception {
        var server = new Server();
        var http2 = new HTTP2CServerConnectionFactory(new HttpConfiguration());
        var connector = new ServerConnector(server, new HttpConnectionFactory(), http2);
        connector.setPort(PORT);
        server.addConnector(connector);
        server.setHandler(new AbstractHandler() {
            public void handle(
                String path, Request base, HttpServletRequest request, HttpServletResponse response
            ) throws IOException {
                base.setHandled(true);
                response.setStatus(status(path));
                Upstream.handle(request.getMethod(), path, request::getParameter,
                    request.getInputStream(), response.getOutputStream());
            }
        });
        server.start();
        System.out.println("ready");
    }
}
