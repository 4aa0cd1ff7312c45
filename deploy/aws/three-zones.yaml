AWSTemplateFormatVersion: "2010-09-09"
Description: >-
  hsm-proxy in three zones: a network, a load balancer, and three machines, each with a proxy, two
  engines and an etcd member. See docs/deploy.md.

Parameters:
  Bucket:
    Description: The S3 bucket, in this region, that contains the bundle.
    Type: String
    AllowedPattern: "[a-z0-9][a-z0-9.-]{2,62}"
  Bundle:
    Description: The SHA-256 of the bundle, which is hsm/SHA-256.tar in the bucket.
    Type: String
    AllowedPattern: "[0-9a-f]{64}"
  Host:
    Description: The site's host name.
    Type: String
    AllowedPattern: "[a-z0-9][a-z0-9.-]{0,252}"
  Upstream:
    Description: The upstream URL, such as http://10.77.1.80:3000.
    Type: String
    AllowedPattern: "(http|https|h2c)://[a-zA-Z0-9.-]+(:[0-9]{1,5})?"
  Certificate:
    Description: >-
      private-N: from a CA in the engines, for 820 days; another N renews it. chain: the file
      deploy/aws/chain.pem of the bundle. acme: from AcmeDirectory, to whose terms you agree.
    Type: String
    Default: private-1
    AllowedPattern: "private-[0-9]{1,4}|chain|acme"
  AcmeDirectory:
    Description: The ACME directory URL, if Certificate is acme.
    Type: String
    Default: https://acme-v02.api.letsencrypt.org/directory
    AllowedPattern: "https://[a-zA-Z0-9.:/_-]+"
  Clients:
    Description: The addresses that may reach the site.
    Type: String
    Default: 0.0.0.0/0
    AllowedPattern: "([0-9]{1,3}[.]){3}[0-9]{1,3}/[0-9]{1,2}"
  Without:
    Description: To replace a machine, update the stack with its number, and then with none.
    Type: String
    Default: none
    AllowedValues: [none, "1", "2", "3"]
  KeyName:
    Description: The SSH key of the user admin. Can't be changed later.
    Type: AWS::EC2::KeyPair::KeyName
  Network:
    Description: The first two octets of the new VPC's addresses. Can't be changed later.
    Type: String
    Default: "10.77"
    AllowedPattern: "10[.][0-9]{1,3}|172[.](1[6-9]|2[0-9]|3[01])|192[.]168"
  InstanceType:
    Description: Can't be changed later.
    Type: String
    Default: m6i.large
  Architecture:
    Description: Must match InstanceType and the packages. Can't be changed later.
    Type: String
    Default: amd64
    AllowedValues: [amd64, arm64]

Conditions:
  HasMachine1: !Not [!Equals [!Ref Without, "1"]]
  HasMachine2: !Not [!Equals [!Ref Without, "2"]]
  HasMachine3: !Not [!Equals [!Ref Without, "3"]]

Resources:
  # Machines. Their fixed addresses keep CloudFormation from replacing them by accident: it would
  # have to create the new one while the old one still has the address.

  Settings:
    Type: AWS::SSM::Parameter
    Properties:
      Description: What hsm-update reads. Unlike user data, it can change while the machines run.
      Type: String
      Value: !Sub |
        BUCKET='${Bucket}'
        BUNDLE='${Bundle}'
        NETWORK='${Network}'
        ZONES='${Private1.AvailabilityZone} ${Private2.AvailabilityZone}'
        ZONES="$ZONES ${Private3.AvailabilityZone}"
        HOST='${Host}'
        UPSTREAM='${Upstream}'
        CERTIFICATE='${Certificate}'
        ACME_DIRECTORY='${AcmeDirectory}'
        UNSEAL_ARN='${Unseal}'
        ADMIN_ARN='${AdminPassword}'
        CA_ARN='${CaPassword}'
        WEB_ARN='${WebPassword}'
        CERTIFICATES_ARN='${Certificates}'

  Launch:
    Type: AWS::EC2::LaunchTemplate
    Properties:
      LaunchTemplateData:
        # EC2 resolves this at each launch, so a new image does not change the stack.
        ImageId: !Sub resolve:ssm:/aws/service/debian/release/12/latest/${Architecture}
        InstanceType: !Ref InstanceType
        KeyName: !Ref KeyName
        IamInstanceProfile: {Arn: !GetAtt Profile.Arn}
        MetadataOptions: {HttpTokens: required, HttpPutResponseHopLimit: 1}
        BlockDeviceMappings:
          # Holds the store and the audit logs, and outlives the machine.
          - DeviceName: /dev/xvda
            Ebs: {VolumeType: gp3, VolumeSize: 40, Encrypted: true, DeleteOnTermination: false}
        UserData:
          Fn::Base64: !Sub |
            #!/bin/sh
            set -eu
            cat >/usr/local/sbin/hsm-update <<'END'
            #!/bin/sh
            # Brings this machine to what the stack's parameters say.
            set -aeu
            AWS_DEFAULT_REGION=${AWS::Region} AWS_PAGER=
            settings=$(aws ssm get-parameter --name '${Settings}' \
                --query Parameter.Value --output text)
            eval "$settings"
            umask 022
            rm -rf /opt/hsm-bundle
            mkdir /opt/hsm-bundle
            cd /opt/hsm-bundle
            aws s3api get-object --bucket "$BUCKET" --key "hsm/$BUNDLE.tar" bundle.tar >/dev/null
            echo "$BUNDLE  bundle.tar" | sha256sum --check
            tar --extract --no-same-owner --file bundle.tar
            chmod -R u=rwX,go=rX .
            exec sh deploy/aws/machine.sh
            END
            chmod 755 /usr/local/sbin/hsm-update
            number=$(ip -o -4 address | sed -n 's|.* ${Network}\.\([123]\)\.10/.*|\1|p')
            echo "$number" >/etc/hsm-machine
            if timeout 25m hsm-update; then status=SUCCESS; else status=FAILURE; fi
            aws cloudformation signal-resource --region ${AWS::Region} --status $status \
                --stack-name '${AWS::StackId}' --logical-resource-id "Machine$number" \
                --unique-id "$(cat /var/lib/cloud/data/instance-id)"

  Machine1:
    Type: AWS::EC2::Instance
    Condition: HasMachine1
    DependsOn: [PrivateRoute, Private1Routes, EnginePorts, EtcdPorts]
    CreationPolicy: {ResourceSignal: {Timeout: PT30M}}
    Properties:
      LaunchTemplate: {LaunchTemplateId: !Ref Launch, Version: !GetAtt Launch.LatestVersionNumber}
      SubnetId: !Ref Private1
      PrivateIpAddress: !Sub ${Network}.1.10
      SecurityGroupIds: [!Ref MachineGroup]
      Tags: [{Key: Name, Value: !Sub "${AWS::StackName}-1"}]

  Machine2:
    Type: AWS::EC2::Instance
    Condition: HasMachine2
    DependsOn: [PrivateRoute, Private2Routes, EnginePorts, EtcdPorts]
    CreationPolicy: {ResourceSignal: {Timeout: PT30M}}
    Properties:
      LaunchTemplate: {LaunchTemplateId: !Ref Launch, Version: !GetAtt Launch.LatestVersionNumber}
      SubnetId: !Ref Private2
      PrivateIpAddress: !Sub ${Network}.2.10
      SecurityGroupIds: [!Ref MachineGroup]
      Tags: [{Key: Name, Value: !Sub "${AWS::StackName}-2"}]

  Machine3:
    Type: AWS::EC2::Instance
    Condition: HasMachine3
    DependsOn: [PrivateRoute, Private3Routes, EnginePorts, EtcdPorts]
    CreationPolicy: {ResourceSignal: {Timeout: PT30M}}
    Properties:
      LaunchTemplate: {LaunchTemplateId: !Ref Launch, Version: !GetAtt Launch.LatestVersionNumber}
      SubnetId: !Ref Private3
      PrivateIpAddress: !Sub ${Network}.3.10
      SecurityGroupIds: [!Ref MachineGroup]
      Tags: [{Key: Name, Value: !Sub "${AWS::StackName}-3"}]

  # Secrets. They outlive the stack, as the disks do.

  Unseal:
    Type: AWS::SecretsManager::Secret
    DeletionPolicy: RetainExceptOnCreate
    UpdateReplacePolicy: Retain
    Properties:
      Description: Opens the store. Without it every key is lost.
      GenerateSecretString: {PasswordLength: 64, ExcludePunctuation: true}

  AdminPassword:
    Type: AWS::SecretsManager::Secret
    DeletionPolicy: RetainExceptOnCreate
    UpdateReplacePolicy: Retain
    Properties:
      Description: The first password of the user admin.
      GenerateSecretString: {PasswordLength: 32, ExcludePunctuation: true}

  CaPassword:
    Type: AWS::SecretsManager::Secret
    DeletionPolicy: RetainExceptOnCreate
    UpdateReplacePolicy: Retain
    Properties:
      Description: The password of the user ca.
      GenerateSecretString: {PasswordLength: 32, ExcludePunctuation: true}

  WebPassword:
    Type: AWS::SecretsManager::Secret
    DeletionPolicy: RetainExceptOnCreate
    UpdateReplacePolicy: Retain
    Properties:
      Description: The password of the user web, as whom the proxies log in.
      GenerateSecretString: {PasswordLength: 32, ExcludePunctuation: true}

  Certificates:
    Type: AWS::SecretsManager::Secret
    DeletionPolicy: RetainExceptOnCreate
    UpdateReplacePolicy: Retain
    Properties:
      Description: What the machines show each other. Machine 1 writes it once.

  Role:
    Type: AWS::IAM::Role
    Properties:
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement:
          - {Effect: Allow, Action: "sts:AssumeRole", Principal: {Service: ec2.amazonaws.com}}
      Policies:
        - PolicyName: machine
          PolicyDocument:
            Version: "2012-10-17"
            Statement:
              - Effect: Allow
                Action: s3:GetObject
                Resource: !Sub arn:${AWS::Partition}:s3:::${Bucket}/hsm/*
              - Effect: Allow
                Action: ssm:GetParameter
                Resource: !Sub
                  arn:${AWS::Partition}:ssm:${AWS::Region}:${AWS::AccountId}:parameter/${Settings}
              - Effect: Allow
                Action: secretsmanager:GetSecretValue
                Resource:
                  - !Ref Unseal
                  - !Ref AdminPassword
                  - !Ref CaPassword
                  - !Ref WebPassword
                  - !Ref Certificates
              - Effect: Allow
                Action: secretsmanager:PutSecretValue
                Resource: !Ref Certificates
              - Effect: Allow
                Action: cloudformation:SignalResource
                Resource: !Ref AWS::StackId

  Profile:
    Type: AWS::IAM::InstanceProfile
    Properties: {Roles: [!Ref Role]}

  # Security groups.

  BalancerGroup:
    Type: AWS::EC2::SecurityGroup
    Properties:
      GroupDescription: The load balancer
      VpcId: !Ref Vpc
      SecurityGroupIngress:
        - {IpProtocol: tcp, FromPort: 443, ToPort: 443, CidrIp: !Ref Clients}
        - {IpProtocol: tcp, FromPort: 80, ToPort: 80, CidrIp: !Ref Clients}

  SshGroup:
    Type: AWS::EC2::SecurityGroup
    Properties: {GroupDescription: The endpoint for SSH, VpcId: !Ref Vpc}

  MachineGroup:
    Type: AWS::EC2::SecurityGroup
    Properties:
      GroupDescription: The machines
      VpcId: !Ref Vpc
      SecurityGroupIngress:
        - {IpProtocol: tcp, FromPort: 443, ToPort: 443, SourceSecurityGroupId: !Ref BalancerGroup}
        - {IpProtocol: tcp, FromPort: 80, ToPort: 80, SourceSecurityGroupId: !Ref BalancerGroup}
        - {IpProtocol: tcp, FromPort: 9443, ToPort: 9443, SourceSecurityGroupId: !Ref BalancerGroup}
        - {IpProtocol: tcp, FromPort: 22, ToPort: 22, SourceSecurityGroupId: !Ref SshGroup}

  EnginePorts:
    Type: AWS::EC2::SecurityGroupIngress
    Properties:
      GroupId: !Ref MachineGroup
      SourceSecurityGroupId: !Ref MachineGroup
      IpProtocol: tcp
      FromPort: 2223
      ToPort: 2224

  EtcdPorts:
    Type: AWS::EC2::SecurityGroupIngress
    Properties:
      GroupId: !Ref MachineGroup
      SourceSecurityGroupId: !Ref MachineGroup
      IpProtocol: tcp
      FromPort: 2379
      ToPort: 2380

  Ssh:
    Type: AWS::EC2::InstanceConnectEndpoint
    Properties: {SubnetId: !Ref Private2, SecurityGroupIds: [!Ref SshGroup]}

  # The load balancer forwards TCP and preserves client addresses. Port 80 does not require a ready
  # proxy, because ACME challenges arrive there before the first certificate exists.

  Balancer:
    Type: AWS::ElasticLoadBalancingV2::LoadBalancer
    DependsOn: PublicRoute
    Properties:
      Type: network
      Scheme: internet-facing
      Subnets: [!Ref Public1, !Ref Public2, !Ref Public3]
      SecurityGroups: [!Ref BalancerGroup]
      LoadBalancerAttributes: [{Key: load_balancing.cross_zone.enabled, Value: "true"}]

  HttpsTargets:
    Type: AWS::ElasticLoadBalancingV2::TargetGroup
    Properties:
      VpcId: !Ref Vpc
      Protocol: TCP
      Port: 443
      HealthCheckProtocol: HTTP
      HealthCheckPort: "9443"
      HealthCheckPath: /readyz
      HealthCheckIntervalSeconds: 5
      HealthCheckTimeoutSeconds: 3
      HealthyThresholdCount: 2
      UnhealthyThresholdCount: 2
      Targets:
        - !If [HasMachine1, {Id: !Ref Machine1}, !Ref "AWS::NoValue"]
        - !If [HasMachine2, {Id: !Ref Machine2}, !Ref "AWS::NoValue"]
        - !If [HasMachine3, {Id: !Ref Machine3}, !Ref "AWS::NoValue"]

  HttpsListener:
    Type: AWS::ElasticLoadBalancingV2::Listener
    Properties:
      LoadBalancerArn: !Ref Balancer
      Protocol: TCP
      Port: 443
      DefaultActions: [{Type: forward, TargetGroupArn: !Ref HttpsTargets}]

  HttpTargets:
    Type: AWS::ElasticLoadBalancingV2::TargetGroup
    Properties:
      VpcId: !Ref Vpc
      Protocol: TCP
      Port: 80
      HealthCheckProtocol: HTTP
      HealthCheckPort: "9443"
      HealthCheckPath: /healthz
      HealthCheckIntervalSeconds: 5
      HealthCheckTimeoutSeconds: 3
      HealthyThresholdCount: 2
      UnhealthyThresholdCount: 2
      Targets:
        - !If [HasMachine1, {Id: !Ref Machine1}, !Ref "AWS::NoValue"]
        - !If [HasMachine2, {Id: !Ref Machine2}, !Ref "AWS::NoValue"]
        - !If [HasMachine3, {Id: !Ref Machine3}, !Ref "AWS::NoValue"]

  HttpListener:
    Type: AWS::ElasticLoadBalancingV2::Listener
    Properties:
      LoadBalancerArn: !Ref Balancer
      Protocol: TCP
      Port: 80
      DefaultActions: [{Type: forward, TargetGroupArn: !Ref HttpTargets}]

  # Network. One NAT gateway is enough: the machines need it for installation and ACME, but not to
  # boot or serve.

  Vpc:
    Type: AWS::EC2::VPC
    Properties: {CidrBlock: !Sub "${Network}.0.0/16", EnableDnsHostnames: true}

  Gateway:
    Type: AWS::EC2::InternetGateway

  GatewayAttachment:
    Type: AWS::EC2::VPCGatewayAttachment
    Properties: {VpcId: !Ref Vpc, InternetGatewayId: !Ref Gateway}

  NatAddress:
    Type: AWS::EC2::EIP
    DependsOn: GatewayAttachment
    Properties: {Domain: vpc}

  Nat:
    Type: AWS::EC2::NatGateway
    DependsOn: [PublicRoute, Public1Routes]
    Properties: {SubnetId: !Ref Public1, AllocationId: !GetAtt NatAddress.AllocationId}

  PublicTable:
    Type: AWS::EC2::RouteTable
    Properties: {VpcId: !Ref Vpc}

  PublicRoute:
    Type: AWS::EC2::Route
    DependsOn: GatewayAttachment
    Properties:
      RouteTableId: !Ref PublicTable
      DestinationCidrBlock: 0.0.0.0/0
      GatewayId: !Ref Gateway

  Public1:
    Type: AWS::EC2::Subnet
    Properties:
      VpcId: !Ref Vpc
      CidrBlock: !Sub ${Network}.101.0/24
      AvailabilityZone: !Select [0, !GetAZs ""]

  Public1Routes:
    Type: AWS::EC2::SubnetRouteTableAssociation
    Properties: {SubnetId: !Ref Public1, RouteTableId: !Ref PublicTable}

  Public2:
    Type: AWS::EC2::Subnet
    Properties:
      VpcId: !Ref Vpc
      CidrBlock: !Sub ${Network}.102.0/24
      AvailabilityZone: !Select [1, !GetAZs ""]

  Public2Routes:
    Type: AWS::EC2::SubnetRouteTableAssociation
    Properties: {SubnetId: !Ref Public2, RouteTableId: !Ref PublicTable}

  Public3:
    Type: AWS::EC2::Subnet
    Properties:
      VpcId: !Ref Vpc
      CidrBlock: !Sub ${Network}.103.0/24
      AvailabilityZone: !Select [2, !GetAZs ""]

  Public3Routes:
    Type: AWS::EC2::SubnetRouteTableAssociation
    Properties: {SubnetId: !Ref Public3, RouteTableId: !Ref PublicTable}

  PrivateTable:
    Type: AWS::EC2::RouteTable
    Properties: {VpcId: !Ref Vpc}

  PrivateRoute:
    Type: AWS::EC2::Route
    Properties:
      RouteTableId: !Ref PrivateTable
      DestinationCidrBlock: 0.0.0.0/0
      NatGatewayId: !Ref Nat

  Private1:
    Type: AWS::EC2::Subnet
    Properties:
      VpcId: !Ref Vpc
      CidrBlock: !Sub ${Network}.1.0/24
      AvailabilityZone: !Select [0, !GetAZs ""]

  Private1Routes:
    Type: AWS::EC2::SubnetRouteTableAssociation
    Properties: {SubnetId: !Ref Private1, RouteTableId: !Ref PrivateTable}

  Private2:
    Type: AWS::EC2::Subnet
    Properties:
      VpcId: !Ref Vpc
      CidrBlock: !Sub ${Network}.2.0/24
      AvailabilityZone: !Select [1, !GetAZs ""]

  Private2Routes:
    Type: AWS::EC2::SubnetRouteTableAssociation
    Properties: {SubnetId: !Ref Private2, RouteTableId: !Ref PrivateTable}

  Private3:
    Type: AWS::EC2::Subnet
    Properties:
      VpcId: !Ref Vpc
      CidrBlock: !Sub ${Network}.3.0/24
      AvailabilityZone: !Select [2, !GetAZs ""]

  Private3Routes:
    Type: AWS::EC2::SubnetRouteTableAssociation
    Properties: {SubnetId: !Ref Private3, RouteTableId: !Ref PrivateTable}

Outputs:
  Address:
    Description: Point the site's DNS record to this name.
    Value: !GetAtt Balancer.DNSName
  Unseal:
    Description: Keep a copy of this secret outside this account.
    Value: !Ref Unseal
  AdminPassword:
    Description: The secret with the first password of the user admin.
    Value: !Ref AdminPassword
  Vpc:
    Description: The VPC, for your web servers.
    Value: !Ref Vpc
  Subnets:
    Description: The VPC's private subnets.
    Value: !Sub ${Private1},${Private2},${Private3}
  MachineGroup:
    Description: Let this security group reach your web servers.
    Value: !Ref MachineGroup
