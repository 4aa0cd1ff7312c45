import jakarta.servlet.http.*;
import java.io.IOException;
import org.apache.catalina.startup.Tomcat;
import org.apache.coyote.http2.Http2Protocol;

class TomcatUpstream extends Upstream {
    public static void main(String[] arguments) throws Exception {
        var tomcat = new Tomcat();
        tomcat.setPort(PORT);
        tomcat.getConnector().addUpgradeProtocol(new Http2Protocol());
        Tomcat.addServlet(tomcat.addContext("", null), "upstream", new HttpServlet() {
            protected void service(HttpServletRequest request, HttpServletResponse response)
                throws IOException {
                response.setStatus(status(request.getRequestURI()));
                handle(request.getMethod(), request.getRequestURI(), request::getParameter,
                    request.getInputStream(), response.getOutputStream());
            }
        }).addMapping("/");
        tomcat.start();
        System.out.println("ready");
        tomcat.getServer().await();
    }
}
