<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>Arctic</short>
  <description>The API of the Arctic agent, and the traffic between the peers of its cluster.</description>
  <port protocol="tcp" port="8080"/>
  <port protocol="udp" port="51840"/>
  <port protocol="tcp" port="61000"/>
</service>
